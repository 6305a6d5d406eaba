"""A client of the cluster's API server."""

import asyncio
import json
import ssl

import aiohttp

IDENTITY = ("../admin.crt", "../admin.key")


class Gone(Exception):
    """The object does not exist, or another one has taken its name."""


def path_of(kind, item):
    return path_beside(item, kind, item["metadata"]["name"])


def path_beside(item, kind, name):
    """Returns the path of a core object in the namespace of `item`."""
    return f"/api/v1/namespaces/{item['metadata']['namespace']}/{kind}/{name}"


async def run(*command, input=""):
    process = await asyncio.create_subprocess_exec(*command, stdin=asyncio.subprocess.PIPE)
    await process.communicate(input.encode())
    assert process.returncode == 0, command


class Api:
    def __init__(self, tasks):
        self.tasks = tasks
        tls = ssl.create_default_context(cafile=IDENTITY[0])
        tls.load_cert_chain(*IDENTITY)
        self.session = aiohttp.ClientSession(
            "https://127.0.0.1:6443",
            connector=aiohttp.TCPConnector(ssl=tls),
            timeout=aiohttp.ClientTimeout(total=None),
            read_bufsize=1 << 20,
        )

    async def call(self, method, path, body=None):
        kind = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
        async with self.session.request(method, path, json=body, headers={"Content-Type": kind}) as response:
            result = await response.json()
            if response.ok:
                return result
            if response.status in (404, 409) or "metadata.uid" in result["message"]:
                raise Gone(result["message"])
            raise RuntimeError(f"{method} {path}: {result['message']}")

    async def set_status(self, kind, item, status):
        """Does nothing if the object is gone."""
        patch = {"metadata": {"uid": item["metadata"]["uid"]}, "status": status}
        try:
            await self.call("PATCH", path_of(kind, item) + "/status", patch)
        except Gone:
            pass

    def watch(self, path, on_change=None):
        """Returns a dictionary by uid that follows a collection. Awaits `on_change(item, exists)` for each event."""
        items = {}

        async def follow():
            async with self.session.get(f"{path}?watch&timeoutSeconds=86400", raise_for_status=True) as response:
                async for line in response.content:
                    event = json.loads(line)
                    item = event["object"]
                    exists = event["type"] != "DELETED"
                    if exists:
                        items[item["metadata"]["uid"]] = item
                    else:
                        del items[item["metadata"]["uid"]]
                    if on_change:
                        await on_change(item, exists)
            raise RuntimeError(f"the watch of {path} has ended")

        self.tasks.create_task(follow())
        return items
