"""Stands in for the kubelets of four nodes in three zones, including `kubectl exec` and `kubectl logs`."""

import asyncio
import ipaddress
import json
import ssl
from asyncio.subprocess import DEVNULL, PIPE

from aiohttp import web

from api import IDENTITY
from container import now
from pod import Pod

ZONES = {"node-1": "a", "node-2": "b", "node-3": "c", "node-4": "a"}
PORT = 10250
LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"

# The first byte of a message of `kubectl exec`.
STDOUT = b"\1"
STDERR = b"\2"
RESULT = b"\3"


class Kubelet:
    def __init__(self, api):
        self.api = api
        self.pods = {}
        # No address is used twice, so a pod that returns has a new one.
        self.last_address = ipaddress.ip_address("10.244.1.0")

    async def start(self):
        application = web.Application()
        application.router.add_get("/exec/{namespace}/{name}/{container}", self.execute)
        application.router.add_get("/containerLogs/{namespace}/{name}/{container}", self.logs)
        runner = web.AppRunner(application)
        await runner.setup()
        tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        tls.load_cert_chain(*IDENTITY)
        await web.TCPSite(runner, "10.244.0.1", PORT, ssl_context=tls).start()
        for name, zone in ZONES.items():
            self.api.tasks.create_task(self.run_node(name, zone))
        self.api.watch("/api/v1/pods", self.on_pod)

    async def run_node(self, name, zone):
        labels = {"kubernetes.io/hostname": name, "kubernetes.io/os": "linux", "topology.kubernetes.io/zone": zone}
        status = {
            "capacity": {"cpu": "8", "memory": "32Gi", "pods": "110"},
            "conditions": [{"type": "Ready", "status": "True", "lastHeartbeatTime": now()}],
            "addresses": [{"type": "InternalIP", "address": "10.244.0.1"}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": PORT}},
        }
        await self.api.call("POST", "/api/v1/nodes", {"metadata": {"name": name, "labels": labels}, "status": status})
        await self.api.call("POST", LEASES, {"metadata": {"name": name}})
        while True:
            await self.api.call("PATCH", f"{LEASES}/{name}", {"spec": {"renewTime": now()}})
            await asyncio.sleep(10)

    async def on_pod(self, item, exists):
        if "nodeName" not in item["spec"]:
            return
        uid = item["metadata"]["uid"]
        if uid not in self.pods:
            self.last_address += 1
            self.pods[uid] = Pod(self.api, item, self.last_address)
            self.api.tasks.create_task(self.pods[uid].run())
        pod = self.pods[uid] if exists else self.pods.pop(uid)
        if (not exists or "deletionTimestamp" in item["metadata"]) and not pod.deleted.done():
            pod.deleted.set_result(item["metadata"].get("deletionGracePeriodSeconds", 0))

    def container(self, request):
        wanted = request.match_info
        for pod in self.pods.values():
            if all(pod.item["metadata"][key] == wanted[key] for key in ("namespace", "name")):
                return next(one for one in pod.setup + pod.containers if one.spec["name"] == wanted["container"])
        raise web.HTTPNotFound()

    async def logs(self, request):
        return web.FileResponse(self.container(request).log)

    async def execute(self, request):
        container = self.container(request)
        if "input" in request.query:
            raise web.HTTPNotImplemented(text="commands get no input")
        if "running" not in container.status["state"]:
            raise web.HTTPConflict(text="the container does not run")
        socket = web.WebSocketResponse(protocols=["v5.channel.k8s.io"])
        await socket.prepare(request)
        process = await container.execute(request.query.getall("command"), stdin=DEVNULL, stdout=PIPE, stderr=PIPE)

        async def forward(channel, stream):
            while data := await stream.read(1 << 14):
                await socket.send_bytes(channel + data)

        async def respond():
            await asyncio.gather(forward(STDOUT, process.stdout), forward(STDERR, process.stderr))
            result = {"status": "Success"}
            if code := await process.wait():
                cause = {"reason": "ExitCode", "message": str(code % 256)}
                result = {"status": "Failure", "reason": "NonZeroExitCode", "details": {"causes": [cause]}}
            await socket.send_bytes(RESULT + json.dumps(result).encode())
            await socket.close()

        # Receiving answers kubectl's pings.
        await asyncio.gather(respond(), socket.receive())
        return socket
