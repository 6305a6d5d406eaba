"""Stands in for a provisioner of network disks: a volume is a directory that follows its pod to any node."""

import shutil
from pathlib import Path

VOLUMES = "/api/v1/persistentvolumes"
PROVISIONER = "example.org/directories"


class Provisioner:
    def __init__(self, api):
        self.api = api

    async def start(self):
        metadata = {"name": "standard", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}
        await self.api.call("POST", "/apis/storage.k8s.io/v1/storageclasses", {"metadata": metadata, "provisioner": PROVISIONER})
        self.api.watch("/api/v1/persistentvolumeclaims", self.on_claim)

    async def on_claim(self, claim, exists):
        if claim["spec"].get("storageClassName") != "standard":
            return
        name = f"pvc-{claim['metadata']['uid']}"
        directory = Path("volumes", name).absolute()
        if not exists:
            await self.api.call("DELETE", f"{VOLUMES}/{name}")
            shutil.rmtree(directory)
        elif not directory.exists():
            # A new disk is not quite empty.
            (directory / "lost+found").mkdir(mode=0o700, parents=True)
            spec = {
                "accessModes": claim["spec"]["accessModes"],
                "capacity": claim["spec"]["resources"]["requests"],
                "claimRef": {key: claim["metadata"][key] for key in ("namespace", "name", "uid")},
                "hostPath": {"path": str(directory)},
                "storageClassName": "standard",
            }
            await self.api.call("POST", VOLUMES, {"metadata": {"name": name}, "spec": spec})
