"""Runs one pod from its scheduling until its deletion, and reports its status."""

import asyncio
import contextlib
import shutil
from pathlib import Path

from api import Gone, path_of, run
from container import Container, now
from dns import resolv_conf
from inputs import Inputs

# A kubelet takes up to a minute.
VOLUME_UPDATE_SECONDS = 5


class Pod:
    # A file that only the root of a container has.
    ROOT_MARK = "/etc/pod"

    def __init__(self, api, item, address):
        self.api = api
        self.item = item
        self.spec = item["spec"]
        self.name = item["metadata"]["name"]
        self.uid = item["metadata"]["uid"]
        self.address = str(address)
        self.link = f"pod{int(address):x}"
        self.directory = Path("pods", self.uid).absolute()
        self.inputs = Inputs(api, item, self.address, self.directory)
        namespace = item["metadata"]["namespace"]
        full_name = f"{self.name}.{self.spec['subdomain']}.{namespace}.svc.cluster.local" if "subdomain" in self.spec else ""
        hosts = f"127.0.0.1 localhost\n{address} {full_name} {self.name}\n"
        self.etc = {"hosts": hosts, "resolv.conf": resolv_conf(namespace), "pod": self.uid}
        self.setup = [Container(self, spec) for spec in self.spec.get("initContainers", [])]
        self.containers = [Container(self, spec) for spec in self.spec["containers"]]
        self.phase = "Pending"
        self.readiness = {}
        self.reporting = asyncio.Lock()
        # Gets the grace period when the pod is deleted.
        self.deleted = asyncio.Future()

    async def run(self):
        self.directory.mkdir(parents=True)
        await self.connect()
        await self.report()
        async with asyncio.TaskGroup() as tasks:
            has_volumes = asyncio.Event()
            updating = tasks.create_task(self.follow_volumes(has_volumes))
            running = tasks.create_task(self.run_containers(has_volumes))
            grace_seconds = await self.deleted
            updating.cancel()
            running.cancel()
        await asyncio.gather(*(container.stop(grace_seconds) for container in self.setup + self.containers))
        await run("ip", "-batch", "-", input=f"link delete {self.link}\nnetns delete {self.uid}")
        shutil.rmtree(self.directory)
        with contextlib.suppress(Gone):
            await self.api.call("DELETE", path_of("pods", self.item), {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}})

    async def connect(self):
        outside = [f"netns add {self.uid}", f"link add {self.link} up master pods type veth peer eth0 netns {self.uid}"]
        inside = ["link set lo up", "link set eth0 up", f"address add {self.address}/16 dev eth0", "route add default via 10.244.0.1"]
        await run("ip", "-batch", "-", input="\n".join(outside))
        await run("ip", "-netns", self.uid, "-batch", "-", input="\n".join(inside))

    async def follow_volumes(self, has_volumes):
        while True:
            try:
                await self.inputs.update_volumes()
                has_volumes.set()
            except Gone as error:
                if not has_volumes.is_set():
                    await self.containers[0].report_waiting("ContainerCreating", str(error))
            await asyncio.sleep(VOLUME_UPDATE_SECONDS)

    async def run_containers(self, has_volumes):
        await has_volumes.wait()
        policy = self.spec["restartPolicy"]
        has_succeeded = True
        for container in self.setup:
            has_succeeded = has_succeeded and await container.keep_running("Never" if policy == "Never" else "OnFailure")
        if has_succeeded:
            has_succeeded = all(await asyncio.gather(*(container.keep_running(policy) for container in self.containers)))
        self.phase = "Succeeded" if has_succeeded else "Failed"
        await self.report()

    async def report(self):
        async with self.reporting:
            statuses = [container.status for container in self.containers]
            if self.phase == "Pending" and all(container.process for container in self.containers):
                self.phase = "Running"
            ready = str(all(status["ready"] for status in statuses))
            if self.readiness.get("status") != ready:
                self.readiness = {"type": "Ready", "status": ready, "lastTransitionTime": now()}
            status = {
                "phase": self.phase,
                "podIP": self.address,
                "conditions": [self.readiness],
                "initContainerStatuses": [container.status for container in self.setup],
                "containerStatuses": statuses,
            }
            await self.api.set_status("pods", self.item, status)
