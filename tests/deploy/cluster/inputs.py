"""What a pod gets from other objects: its volumes and its environment. A missing object raises `Gone`."""

import base64
import os
import re
import shutil
import tempfile
from pathlib import Path

from api import Gone, path_beside, run


def expand(text, environment):
    return re.sub(r"\$\((\w+)\)", lambda match: environment.get(match[1], match[0]), text)


class Inputs:
    def __init__(self, api, pod, address, directory):
        self.api = api
        self.pod = pod
        self.directory = directory
        self.security = pod["spec"]["securityContext"]
        self.fields = {f"metadata.{key}": pod["metadata"][key] for key in ("name", "namespace", "uid")}
        self.fields |= {"spec.nodeName": pod["spec"]["nodeName"], "status.podIP": address}
        # The directory of each volume, and the files of those that follow an object.
        self.volumes = {}
        self.files = {}
        self.token = None

    async def data(self, kind, source):
        """Returns the keys of a Secret or ConfigMap that `source` selects."""
        try:
            found = await self.api.call("GET", path_beside(self.pod, kind, source.get("secretName") or source["name"]))
        except Gone:
            if source.get("optional"):
                return {}
            raise
        decode = base64.b64decode if kind == "secrets" else str.encode
        data = {key: decode(value) for key, value in found.get("data", {}).items()}
        if "items" not in source:
            return data
        missing = [item["key"] for item in source["items"] if item["key"] not in data]
        if missing and not source.get("optional"):
            raise Gone(f"{found['metadata']['name']} lacks the keys {missing}")
        return {item["path"]: data[item["key"]] for item in source["items"] if item["key"] in data}

    async def environment(self, container):
        result = {"HOSTNAME": self.fields["metadata.name"], "KUBERNETES_SERVICE_HOST": "10.96.0.1", "KUBERNETES_SERVICE_PORT": "443"}
        for source in container.get("envFrom", []):
            result |= {key: value.decode() for key, value in (await self.data("secrets", source["secretRef"])).items()}
        for variable in container.get("env", []):
            name = variable["name"]
            match variable.get("valueFrom"):
                case None:
                    result[name] = expand(variable.get("value", ""), result)
                case {"fieldRef": field}:
                    result[name] = self.fields[field["fieldPath"]]
                case {"secretKeyRef": secret}:
                    data = await self.data("secrets", secret | {"items": [{"key": secret["key"], "path": name}]})
                    result |= {key: value.decode() for key, value in data.items()}
                case other:
                    raise NotImplementedError(other)
        return result

    async def contents(self, source):
        match source:
            case {"secret": secret}:
                return await self.data("secrets", secret)
            case {"configMap": config}:
                return await self.data("configmaps", config)
            case {"downwardAPI": {"items": items}}:
                return {item["path"]: self.fields[item["fieldRef"]["fieldPath"]].encode() for item in items}
            case {"serviceAccountToken": token}:
                account = path_beside(self.pod, "serviceaccounts", self.pod["spec"]["serviceAccountName"])
                self.token = self.token or await self.api.call("POST", f"{account}/token", {"spec": {}})
                return {token["path"]: self.token["status"]["token"].encode()}
            case {"projected": {"sources": parts}}:
                return {name: data for part in parts for name, data in (await self.contents(part)).items()}
        raise NotImplementedError(source)

    async def update_volumes(self):
        for volume in self.pod["spec"].get("volumes", []):
            name = volume["name"]
            [kind] = volume.keys() - {"name"}
            directory = self.directory / "volumes" / name
            directory.mkdir(parents=True, exist_ok=True)
            if kind not in ("emptyDir", "persistentVolumeClaim"):
                self.publish(name, directory, await self.contents(volume), volume[kind]["defaultMode"])
            elif name in self.volumes:
                continue
            elif kind == "emptyDir":
                directory.chmod(0o777)
                await self.give_to_group(directory)
            else:
                claim = await self.api.call("GET", path_beside(self.pod, "persistentvolumeclaims", volume[kind]["claimName"]))
                disk = await self.api.call("GET", f"/api/v1/persistentvolumes/{claim['spec']['volumeName']}")
                directory = Path(disk["spec"]["hostPath"]["path"])
                await self.give_to_group(directory)
            self.volumes[name] = directory

    async def give_to_group(self, directory):
        """Applies `fsGroup`. That also makes private keys readable for the group."""
        group = self.security.get("fsGroup")
        matches = directory.stat().st_gid == group and directory.stat().st_mode & 0o2770 == 0o2770
        if group is None or matches and self.security.get("fsGroupChangePolicy") == "OnRootMismatch":
            return
        await run("chgrp", "-R", str(group), directory)
        await run("chmod", "-R", "g+rwX", directory)
        directory.chmod(directory.stat().st_mode | 0o2000)

    def publish(self, volume, directory, files, mode):
        """Replaces all files at once through the link `..data`, as a kubelet does."""
        if self.files.get(volume) == files:
            return
        version = Path(tempfile.mkdtemp(prefix="..", dir=directory))
        version.chmod(0o755)
        for name, data in files.items():
            (version / name).write_bytes(data)
            (version / name).chmod(mode | (0o440 if "fsGroup" in self.security else 0))
            os.chown(version / name, 0, self.security.get("fsGroup", 0))
        former = (directory / "..data").resolve()
        (directory / "..new").symlink_to(version.name)
        (directory / "..new").replace(directory / "..data")
        for name in files.keys() ^ self.files.get(volume, {}).keys():
            if name in files:
                (directory / name).symlink_to(f"..data/{name}")
            else:
                (directory / name).unlink()
        if volume in self.files:
            shutil.rmtree(former)
        self.files[volume] = files
