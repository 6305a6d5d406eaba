"""Runs one container: as process 1 of its own namespaces, in its image, without privileges, and with its probes."""

import asyncio
import contextlib
import datetime
import json
import os
import shutil
import signal
from pathlib import Path

import aiohttp

from api import Gone, run
from inputs import expand

IMAGES = Path("../images")

# Any other field is an error, so that a test cannot pass because one was ignored. `resources` is only for the scheduler.
KNOWN_FIELDS = {
    *("name", "image", "imagePullPolicy", "command", "args", "env", "envFrom", "ports", "resources", "securityContext", "volumeMounts"),
    *("startupProbe", "livenessProbe", "readinessProbe", "lifecycle", "terminationMessagePath", "terminationMessagePolicy"),
}


def now():
    return datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


class Container:
    def __init__(self, pod, spec):
        if unknown := spec.keys() - KNOWN_FIELDS:
            raise NotImplementedError(unknown)
        self.pod = pod
        self.spec = spec
        self.root = pod.directory / f"root-{spec['name']}"
        self.log = Path(f"{pod.name}.{spec['name']}.{pod.address}.log")
        self.security = pod.spec["securityContext"] | spec.get("securityContext", {})
        self.process = None
        self.status = {"name": spec["name"], "image": spec["image"], "imageID": "", "restartCount": 0, "ready": False}
        self.status["state"] = {"waiting": {"reason": "ContainerCreating"}}

    async def report(self, **status):
        if self.status | status != self.status:
            self.status |= status
            await self.pod.report()

    async def report_waiting(self, reason, message=""):
        await self.report(state={"waiting": {"reason": reason, "message": message}})

    async def keep_running(self, policy):
        """Restarts the container as the restart policy says. Returns whether it has succeeded."""
        while True:
            await self.prepare()
            code = await self.run_once()
            if policy == "Never" or (policy == "OnFailure" and code == 0):
                return code == 0
            if restarts := self.status["restartCount"]:
                await self.report_waiting("CrashLoopBackOff")
                await asyncio.sleep(min(5 << restarts, 300))
            self.status["restartCount"] += 1

    async def prepare(self):
        """Waits for the image and the Secrets, and creates a new root directory."""
        image = IMAGES / self.spec["image"]
        while True:
            try:
                self.image = json.loads((image / "config.json").read_text())["process"]
                self.environment = dict(entry.split("=", 1) for entry in self.image["env"])
                self.environment |= await self.pod.inputs.environment(self.spec)
                break
            except FileNotFoundError:
                await self.report_waiting("ImagePullBackOff")
            except Gone as error:
                await self.report_waiting("CreateContainerConfigError", str(error))
            await asyncio.sleep(1)
        shutil.rmtree(self.root, ignore_errors=True)
        await run("cp", "-al", image / "rootfs", self.root)
        (self.root / "etc").mkdir(exist_ok=True)
        for name, text in self.pod.etc.items():
            (self.root / "etc" / name).write_text(text)

    def inside(self, command):
        """Returns what runs `command` as the container's user, from within the container's namespaces."""
        user = self.security.get("runAsUser", self.image["user"]["uid"])
        group = self.security.get("runAsGroup", self.image["user"]["gid"])
        assert user != 0 or not self.security.get("runAsNonRoot")
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        identity = [f"--userspec=+{user}:+{group}", f"--groups=+{self.security.get('fsGroup', group)}"]
        return ["env", "--default-signal", "-i", *variables, shutil.which("chroot"), *identity, self.root, *command]

    def mount_script(self):
        lines = [f"hostname {self.pod.name}", f"mount --bind {self.root} {self.root}", f"cd {self.root}"]
        lines += ["mount --mkdir -t proc proc proc", "mount --mkdir --bind /dev dev"]
        for mount in self.spec.get("volumeMounts", []):
            source = self.pod.inputs.volumes[mount["name"]] / mount.get("subPath", "")
            lines.append(f"mount --mkdir --bind -o {'ro' if mount.get('readOnly') else 'rw'} {source} .{mount['mountPath']}")
        if self.security.get("readOnlyRootFilesystem"):
            lines.append(f"mount -o remount,bind,ro {self.root}")
        return "\n".join([*lines, 'exec "$@"'])

    async def run_once(self):
        # A bundle does not say where its entry point ends. All images here have one of a single word.
        default_arguments = [] if "command" in self.spec else self.image["args"][1:]
        command = self.spec.get("command", self.image["args"][:1]) + self.spec.get("args", default_arguments)
        command = self.inside(expand(word, self.environment) for word in command)
        namespaces = ["nsenter", f"--net=/run/netns/{self.pod.uid}", "unshare", "--mount", "--uts", "--pid", "--fork"]
        with self.log.open("a") as log:
            self.process = await asyncio.create_subprocess_exec(
                *namespaces, "sh", "-ec", self.mount_script(), "sh", *command, stdout=log, stderr=log
            )
        async with asyncio.TaskGroup() as tasks:
            probing = tasks.create_task(self.probe())
            code = await self.process.wait()
            probing.cancel()
        reason = "Error" if code else "Completed"
        await self.report(ready=False, state={"terminated": {"exitCode": code, "reason": reason, "finishedAt": now()}})
        return code

    def pid(self):
        """Returns the container's first process, or None if it does not run."""
        if self.process and self.process.returncode is None:
            with contextlib.suppress(OSError, ValueError):
                return int(Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text())

    async def execute(self, command, **streams):
        enter = ["nsenter", f"--target={self.pid()}", "--mount", "--uts", "--pid", "--net"]
        return await asyncio.create_subprocess_exec(*enter, *self.inside(command), **streams)

    async def probe(self):
        # Commands need the mounts, which exist once the process has changed its root.
        while not Path(f"/proc/{self.pid()}/root{self.pod.ROOT_MARK}").exists():
            await asyncio.sleep(0.05)
        await self.report(state={"running": {"startedAt": now()}})
        failed = "startupProbe"
        if await anext(self.results("startupProbe")):
            failed = "livenessProbe"
            async with asyncio.TaskGroup() as tasks:
                readiness = tasks.create_task(self.follow_readiness())
                async for is_alive in self.results("livenessProbe"):
                    if not is_alive:
                        break
                readiness.cancel()
        print(f"{self.pod.name} has failed a probe")
        await self.stop(self.spec[failed].get("terminationGracePeriodSeconds", self.pod.spec["terminationGracePeriodSeconds"]))

    async def follow_readiness(self):
        async for is_ready in self.results("readinessProbe"):
            await self.report(ready=is_ready)

    async def results(self, kind):
        """Yields a probe's result whenever it reaches its threshold. Without a probe, that is one success."""
        if kind not in self.spec:
            yield True
            await asyncio.Future()
        probe = self.spec[kind]
        await asyncio.sleep(probe.get("initialDelaySeconds", 0))
        last = None
        repeats = 0
        while True:
            result = await self.perform(probe, probe["timeoutSeconds"])
            repeats = repeats + 1 if result == last else 1
            last = result
            if repeats == probe["successThreshold" if result else "failureThreshold"]:
                yield result
            await asyncio.sleep(probe["periodSeconds"])

    async def perform(self, action, seconds):
        """Returns whether the action of a probe or hook succeeds in time."""
        try:
            async with asyncio.timeout(seconds):
                match action:
                    case {"httpGet": get}:
                        ports = {port.get("name"): port["containerPort"] for port in self.spec.get("ports", [])}
                        url = f"{get['scheme'].lower()}://{self.pod.address}:{ports.get(get['port'], get['port'])}{get['path']}"
                        async with aiohttp.request("GET", url, ssl=False) as response:
                            return response.ok
                    case {"exec": {"command": command}}:
                        return await (await self.execute(command)).wait() == 0
                    case {"sleep": {"seconds": delay}}:
                        return await asyncio.sleep(delay, True)
                raise NotImplementedError(action)
        except (OSError, aiohttp.ClientError):
            return False

    async def stop(self, grace_seconds):
        """Runs the hook and sends SIGTERM. Both share the grace period, which ends with SIGKILL."""
        if not self.process or self.process.returncode is not None:
            return
        try:
            async with asyncio.timeout(grace_seconds):
                if hook := self.spec.get("lifecycle", {}).get("preStop"):
                    await self.perform(hook, None)
                self.send(signal.SIGTERM)
                await self.process.wait()
        except TimeoutError:
            print(f"{self.pod.name} is killed after its grace period")
            while self.process.returncode is None:
                self.send(signal.SIGKILL)
                await asyncio.sleep(0.05)

    def send(self, number):
        if pid := self.pid():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
