"""Runs the pods of the manifests on standard input, and prints the URLs of their readiness probes.

It replaces the kubelet, cluster DNS and cert-manager for chart.sh. Each pod has its own address on the
bridge `pods`, the image as a read-only root, and the volumes and environment of its manifest.
A variable from a Secret gets the value of $TOKEN.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import yaml

manifests = [manifest for manifest in yaml.safe_load_all(sys.stdin) if manifest]
image = json.loads(Path("bundle/config.json").read_text())["process"]
hosts = Path("hosts")


def of_kind(kind):
    return {m["metadata"]["name"]: m for m in manifests if m["kind"] == kind}


def shell(script):
    subprocess.run(["sh", "-ec", script], check=True, stdout=sys.stderr)


def issue(spec):
    names = ",".join(f"DNS:{name}" for name in spec["dnsNames"])
    usages = ",".join(usage.replace(" auth", "Auth") for usage in spec["usages"] if usage.endswith(" auth"))
    shell(f"""openssl req -x509 -CA ca/ca.crt -CAkey ca/ca.key -config /dev/null -subj /CN={spec["commonName"]} \
        -newkey ec -pkeyopt group:P-256 -noenc -keyout ca/tls.key -out ca/tls.crt \
        -addext 'subjectAltName={names}' -addext extendedKeyUsage={usages} 2>openssl.log""")
    return {key: Path("ca", key).read_text() for key in ("ca.crt", "tls.crt", "tls.key")}


secrets = {c["spec"]["secretName"]: issue(c["spec"]) for c in of_kind("Certificate").values()}


def fill(directory, volume):
    if "configMap" in volume:
        for name, text in of_kind("ConfigMap")[volume["configMap"]["name"]]["data"].items():
            (directory / name).write_text(text)
    if "secret" in volume:
        for name, text in secrets[volume["secret"]["secretName"]].items():
            (directory / name).write_text(text)
            (directory / name).chmod(volume["secret"]["defaultMode"])


def expand(text, env):
    return re.sub(r"\$\((\w+)\)", lambda match: env[match[1]], text)


def environment(container, fields):
    env = dict(entry.split("=", 1) for entry in image["env"])
    for entry in container.get("env", []):
        source = entry.get("valueFrom", {})
        if "secretKeyRef" in source:
            env[entry["name"]] = os.environ["TOKEN"]
        else:
            env[entry["name"]] = expand(entry.get("value") or fields[source["fieldRef"]["fieldPath"]], env)
    return env


def dns_names(namespace, pod, labels):
    for name, service in of_kind("Service").items():
        if service["spec"]["selector"].items() <= labels.items():
            yield f"{name}.{namespace}.svc"
            if service["spec"].get("clusterIP") == "None":
                yield f"{pod}.{name}.{namespace}.svc"
            if service["spec"].get("type") == "LoadBalancer":
                yield f"{name}.{namespace}.example.org"


def start(namespace, pod, spec):
    template = spec["template"]
    [container] = template["spec"]["containers"]
    number = len(hosts.read_text().splitlines())
    address, root = f"10.0.1.{number}", Path(f"{namespace}-{pod}")
    with hosts.open("a") as file:
        print(address, *dns_names(namespace, pod, template["metadata"]["labels"]), file=file)
    shell(f"""
        cp -al bundle/rootfs {root}
        mkdir -p {root}/etc {root}/proc {root}/dev
        ln hosts {root}/etc/hosts
        mount --bind {root} {root}
        mount -t proc proc {root}/proc
        mount --bind /dev {root}/dev
        ip netns add {root}
        ip link add pod{number} up master pods type veth peer eth0 netns {root}
        ip -n {root} address add {address}/16 dev eth0
        ip -n {root} link set eth0 up
        ip -n {root} link set lo up""")

    group = template["spec"]["securityContext"]["fsGroup"]
    claims = [claim["metadata"] for claim in spec.get("volumeClaimTemplates", [])]
    volumes = {volume["name"]: volume for volume in template["spec"]["volumes"] + claims}
    for mount in container["volumeMounts"]:
        directory = root / mount["mountPath"][1:]
        mode = 2750 if mount.get("readOnly") else 2770
        shell(f"mount --mkdir -t tmpfs -o gid={group},mode={mode} tmpfs {directory}")
        fill(directory, volumes[mount["name"]])
    shell(f"mount -o remount,bind,ro {root}")

    command = [shutil.which("nsenter"), f"--net=/run/netns/{root}", shutil.which("chroot")]
    command += [f"--userspec={image['user']['uid']}:{group}", root]
    fields = {"metadata.name": pod}
    for setup in template["spec"].get("initContainers", []):
        env = environment(setup, fields)
        arguments = [image["args"][0], *(expand(argument, env) for argument in setup["args"])]
        subprocess.run(command + arguments, env=env, check=True, stdout=sys.stderr)
    command += image["args"]
    env = environment(container, fields)
    with open(f"{root}.log", "w") as log:
        print(subprocess.Popen(command, env=env, stdout=log, stderr=log).pid, file=open(f"{root}.pid", "w"))

    if "readinessProbe" not in container:
        return
    probe = container["readinessProbe"]["httpGet"]
    [port] = [port["containerPort"] for port in container["ports"] if port["name"] == probe["port"]]
    print(f"{probe['scheme']}://{pod}.{spec['serviceName']}.{namespace}.svc:{port}{probe['path']}")


for name, nodes in of_kind("StatefulSet").items():
    for ordinal in range(nodes["spec"].get("replicas", 1)):
        start(nodes["metadata"]["namespace"], f"{name}-{ordinal}", nodes["spec"])
