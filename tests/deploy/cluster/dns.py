"""Stands in for the cluster's DNS: A records of Services, of the pods of headless ones, and of public names."""

import asyncio
import socket
import struct

from services import PUBLIC_NAMES

ADDRESS = "10.96.0.10"

# From RFC 1035.
HEADER_BYTES = 12
TYPE_A = b"\0\1"
AUTHORITATIVE_RESPONSE = 0x8580
NO_SUCH_NAME = 3
POINTER_TO_QUESTION = 0xC000 | HEADER_BYTES


def resolv_conf(namespace):
    return f"nameserver {ADDRESS}\nsearch {namespace}.svc.cluster.local svc.cluster.local cluster.local\noptions ndots:5\n"


class Dns(asyncio.DatagramProtocol):
    def __init__(self, services):
        self.services = services

    async def start(self):
        self.socket, _ = await asyncio.get_running_loop().create_datagram_endpoint(lambda: self, (ADDRESS, 53))

    def records(self):
        for file in PUBLIC_NAMES.iterdir():
            yield file.name, file.read_text()
        for service in self.services.services.values():
            name = "{name}.{namespace}.svc.cluster.local".format(**service["metadata"])
            if service["spec"]["clusterIP"] != "None":
                yield name, service["spec"]["clusterIP"]
                continue
            for endpoint, _ in self.services.endpoints(service):
                yield name, endpoint["addresses"][0]
                if "hostname" in endpoint:
                    yield f"{endpoint['hostname']}.{name}", endpoint["addresses"][0]

    def datagram_received(self, query, client):
        labels = []
        at = HEADER_BYTES
        while length := query[at]:
            labels.append(query[at + 1 : at + 1 + length].decode().lower())
            at += 1 + length
        addresses = [address for name, address in self.records() if name == ".".join(labels)]
        flags = AUTHORITATIVE_RESPONSE | (0 if addresses else NO_SUCH_NAME)
        answers = addresses if query[at + 1 : at + 3] == TYPE_A else []
        response = query[:2] + struct.pack("!5H", flags, 1, len(answers), 0, 0) + query[HEADER_BYTES : at + 5]
        for address in answers:
            # The name, type, class, TTL and length.
            response += struct.pack("!H2sHIH", POINTER_TO_QUESTION, TYPE_A, 1, 5, 4) + socket.inet_aton(address)
        self.socket.sendto(response, client)
