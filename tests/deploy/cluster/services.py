"""Stands in for kube-proxy, a cloud's load balancers and external-dns. It carries only TCP.

Each connection goes to a random endpoint that the real controller lists as ready. Like many load balancers, this one
accepts a connection before it has a backend, and hides the client's address.
"""

import asyncio
import functools
import random
from pathlib import Path

from api import run

# The names that resolve in all clusters. Each is a file with an address.
PUBLIC_NAMES = Path("../names")
HOST_NAME = "external-dns.alpha.kubernetes.io/hostname"


async def copy(reader, writer):
    while data := await reader.read(1 << 16):
        writer.write(data)
        await writer.drain()
    writer.write_eof()


class Services:
    def __init__(self, api, public_address):
        self.api = api
        self.last_address = public_address
        self.balancers = {}
        self.listeners = {}

    async def start(self):
        self.slices = self.api.watch("/apis/discovery.k8s.io/v1/endpointslices")
        self.services = self.api.watch("/api/v1/services", self.on_service)

    def endpoints(self, service):
        """Yields each ready endpoint, and its ports by name."""
        owner = service["metadata"]["namespace"], service["metadata"]["name"]
        for group in self.slices.values():
            if (group["metadata"]["namespace"], group["metadata"]["labels"]["kubernetes.io/service-name"]) == owner:
                ports = {port["name"]: port["port"] for port in group["ports"] or []}
                yield from ((endpoint, ports) for endpoint in group["endpoints"] or [] if endpoint["conditions"]["ready"])

    async def on_service(self, service, exists):
        uid = service["metadata"]["uid"]
        for listener in self.listeners.pop(uid, []):
            listener.close()
        if not exists or service["spec"]["clusterIP"] == "None":
            return
        addresses = [service["spec"]["clusterIP"]]
        if service["spec"]["type"] == "LoadBalancer":
            addresses.append(await self.balancer(service))
        self.listeners[uid] = [
            await asyncio.start_server(functools.partial(self.accept, service, port.get("name", "")), addresses, port["port"])
            for port in service["spec"]["ports"]
            if port["protocol"] == "TCP"
        ]

    async def balancer(self, service):
        """Returns the public address of a Service. One that is created again gets another."""
        uid = service["metadata"]["uid"]
        if uid not in self.balancers:
            self.last_address += 1
            self.balancers[uid] = str(self.last_address)
            await run("ip", "address", "add", f"{self.last_address}/24", "dev", "wan")
            await self.api.set_status("services", service, {"loadBalancer": {"ingress": [{"ip": self.balancers[uid]}]}})
        if name := service["metadata"].get("annotations", {}).get(HOST_NAME):
            Path("name").write_text(self.balancers[uid])
            Path("name").replace(PUBLIC_NAMES / name)
        return self.balancers[uid]

    def accept(self, *arguments):
        # The event loop alone would not keep the task of a half-closed connection alive.
        self.api.tasks.create_task(self.forward(*arguments))

    async def forward(self, service, port, from_client, to_client):
        backends = [(endpoint["addresses"][0], ports[port]) for endpoint, ports in self.endpoints(service) if port in ports]
        writers = [to_client]
        try:
            if backends:
                from_backend, to_backend = await asyncio.open_connection(*random.choice(backends))
                writers.append(to_backend)
                async with asyncio.TaskGroup() as directions:
                    directions.create_task(copy(from_client, to_backend))
                    directions.create_task(copy(from_backend, to_client))
        except* OSError:
            pass
        finally:
            for writer in writers:
                writer.close()
