"""Registers, subscribes, publishes and listens. Arguments: HOST:PORT NAMESPACE USER PASSWORD."""

import asyncio
import os
import sys

from v2 import nacos


async def wait_for(events, wanted):
    while await asyncio.wait_for(events.get(), 60) != wanted:
        pass


async def main(address, namespace, user, password):
    builder = nacos.ClientConfigBuilder().server_address(address).namespace_id(namespace).username(user).password(password)
    settings = builder.cache_dir("cache").log_dir("log").grpc_config(nacos.GRPCConfig(grpc_timeout=20_000)).build()

    configs = await nacos.NacosConfigService.create_config_service(settings)
    contents = asyncio.Queue()

    async def changed(_namespace, _group, _data_id, content):
        contents.put_nowait(content)

    await configs.add_listener("python.yaml", "G", changed)
    for content in "a: 1", "a: \u4e2d":
        assert await configs.publish_config(nacos.ConfigParam(data_id="python.yaml", group="G", content=content))
        assert await configs.get_config(nacos.ConfigParam(data_id="python.yaml", group="G")) == content
        await wait_for(contents, content)

    naming = await nacos.NacosNamingService.create_naming_service(settings)
    counts = asyncio.Queue()

    async def listed(instances):
        counts.put_nowait(len(instances))

    await naming.subscribe(nacos.SubscribeServiceParam(service_name="Python", subscribe_callback=listed))
    instances = [nacos.RegisterInstanceParam(service_name="Python", ip="10.0.0.1", port=port) for port in (80, 81)]
    assert await naming.batch_register_instances(nacos.BatchRegisterInstanceParam(service_name="Python", instances=instances))
    await wait_for(counts, 2)
    assert await naming.register_instance(instances[0])
    await wait_for(counts, 1)
    os._exit(0)


asyncio.run(main(*sys.argv[1:]))
