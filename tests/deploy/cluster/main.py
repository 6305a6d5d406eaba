"""Runs the stand-ins of one cluster, in its directory. The argument is its public address."""

import asyncio
import ipaddress
import sys
from pathlib import Path

from api import Api
from dns import Dns
from kubelet import Kubelet
from services import Services
from storage import Provisioner


async def main():
    # A failure of any task ends the process, and with it the cluster.
    async with asyncio.TaskGroup() as tasks:
        api = Api(tasks)
        services = Services(api, ipaddress.ip_address(sys.argv[1]))
        for stand_in in (services, Dns(services), Provisioner(api), Kubelet(api)):
            await stand_in.start()
        Path("ready").touch()


asyncio.run(main())
