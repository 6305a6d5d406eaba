// Developers with a Consul token or a Nacos password, in Chromium. The tests share one machine, and each has its own keys.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { checkLayout, see } from "./browser.mjs";
import { WITH_TOKENS, consul, nacos } from "./clients.mjs";
import { checkDeveloper, logIn, openLogin } from "./data.mjs";
import { admin, ready, start } from "./installation.mjs";

const NODE = "us/hub-1";

after(start([NODE], [...WITH_TOKENS, "gateway.zookeeper.listen=:2181"]));
await ready(NODE);

for (const { kind, names, client, root, rulePrefix } of [
  { kind: "Consul token", names: "consul", client: consul(NODE), root: [], rulePrefix: "" },
  { kind: "Nacos password", names: "nacos", client: nacos(NODE), root: ["dev/"], rulePrefix: "nacos/dev/" },
]) {
  test(`a developer with a ${kind} sees and changes only what it allows`, async () => {
    for (const folder of ["own", "shared", "foreign"]) await client.put(`${root.join("")}${folder}/app`, folder);
    const secret = await consul(NODE).addToken(names,
      `key_prefix "${rulePrefix}own/" { policy = "write" }\nkey_prefix "${rulePrefix}shared/" { policy = "read" }`);
    const page = await openLogin(NODE);
    await logIn(page, kind, "wrong");
    await see(page, "#login-error", "authentication failed");
    await checkLayout(page, `${names}-login`);
    await logIn(page, kind, secret);
    await checkDeveloper(page, client, names, root);
  });
}

test("a token opens neither etcd's keys nor ZooKeeper's nodes nor locks", async () => {
  const secret = await consul(NODE).addToken("reader", 'key_prefix "" { policy = "read" }');
  const page = await openLogin(NODE);
  await logIn(page, "Consul token", secret);
  await see(page, "#sections", "Consul keys");
  assert.doesNotMatch(await page.innerText("#sections"), /etcd|ZooKeeper/);
  for (const [fragment, refusal] of [["etcd/list/", "need an etcd user"], ["zookeeper/list//", "no login"], ["consul/owners/", "only operators"]]) {
    await page.goto(`${admin(NODE)}/data.html#${fragment}`);
    await see(page, "#keys-outcome.critical", refusal);
    assert.equal(await page.innerText("#key-content"), "");
  }
});

test("no etcd user logs in while etcd's authentication is off", async () => {
  const page = await openLogin(NODE);
  await logIn(page, "etcd user", "anything", "root");
  await see(page, "#login-error", "authentication failed");
});
