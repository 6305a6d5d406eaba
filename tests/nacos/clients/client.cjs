// Registers, subscribes, publishes and listens. Arguments: HOST:PORT NAMESPACE USER PASSWORD.

const assert = require("node:assert");
const { setTimeout: sleep } = require("node:timers/promises");
const { NacosConfigClient, NacosNamingClient } = require("nacos");

async function until(holds) {
  for (const deadline = Date.now() + 60_000; !holds(); await sleep(20)) {
    assert(Date.now() < deadline, `timed out: ${holds}`);
  }
}

async function main(address, namespace, username, password) {
  const configs = new NacosConfigClient({ serverAddr: address, namespace, username, password, cacheDir: "cache" });
  let received;
  configs.subscribe({ dataId: "node.yaml", group: "G" }, (content) => (received = content));
  for (const content of ["a: 1", "a: \u4e2d"]) {
    assert(await configs.publishSingle("node.yaml", "G", content));
    assert.equal(await configs.getConfig("node.yaml", "G"), content);
    await until(() => received === content);
  }

  const naming = new NacosNamingClient({ logger: console, serverList: address, namespace, username, password });
  await naming.ready();
  let count;
  naming.subscribe("Node", (hosts) => (count = hosts.length));
  await naming.registerInstance("Node", { ip: "10.0.0.1", port: 80 });
  await naming.registerInstance("Node", { ip: "10.0.0.2", port: 80 });
  await until(() => count === 2);
  await naming.deregisterInstance("Node", { ip: "10.0.0.2", port: 80 });
  await until(() => count === 1);
  process.exit(0);
}

main(...process.argv.slice(2));
