// The instances of a service, in Chromium. The tests share one machine, and each has its own service.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { MARKUP, checkLayout, press, see } from "./browser.mjs";
import { WITH_TOKENS, consul, nacos } from "./clients.mjs";
import { act, logIn, openAsOperator, openLogin } from "./data.mjs";
import { ready, start } from "./installation.mjs";

const NODE = "us/hub-1";

/** The instances send no heartbeats, and must outlast a test. */
const LIFETIME = { "preserved.heart.beat.timeout": "600000", "preserved.ip.delete.timeout": "600000" };

after(start([NODE], WITH_TOKENS));
await ready(NODE);

const register = (namespaceId, serviceName) => nacos(NODE).send("POST", "ns/instance",
  { namespaceId, serviceName, ip: "10.1.0.1", port: 80, clusterName: "blue", metadata: JSON.stringify({ version: MARKUP, ...LIFETIME }) });

/** Returns the weights of the instances that a client gets. */
async function weights(namespaceId, serviceName) {
  const { hosts } = JSON.parse(await nacos(NODE).send("GET", "ns/instance/list", { namespaceId, serviceName }));
  return hosts.filter((host) => host.enabled).map((host) => host.weight);
}

test("an operator sees an instance's details, sets its weight and takes it offline", async () => {
  await register("public", "orders");
  const page = await openAsOperator(NODE, "Services");
  await act(page, "orders");
  await see(page, "#keys tr", "10.1.0.1:80blue");
  await see(page, "#keys tr", `version=${MARKUP}`);
  await checkLayout(page, "instances");
  await page.getByLabel("Weight").fill("2.5");
  await act(page, "Set");
  await see(page, "#keys-outcome.ok", "has the weight 2.5");
  assert.deepEqual(await weights("public", "orders"), [2.5]);
  await act(page, "Take offline");
  await see(page, "#keys-outcome.ok", "is offline");
  assert.deepEqual(await weights("public", "orders"), []);
  await act(page, "Bring online");
  await see(page, "#keys-outcome.ok", "is online");
  assert.deepEqual(await weights("public", "orders"), [2.5]);
});

test("a developer sees only their services, and has buttons only for those that they may write", async () => {
  for (const namespace of ["own", "shared", "foreign"]) await register(namespace, "web");
  const secret = await consul(NODE).addToken("services",
    'service_prefix "ns--own--" { policy = "write" }\nservice_prefix "ns--shared--" { policy = "read" }');
  const page = await openLogin(NODE);
  await logIn(page, "Nacos password", secret);
  await see(page, "#sections", /^Nacos configsServices$/);
  await press(page.locator("#sections"), "Services");
  await see(page, "#keys tbody", /^ns--own--web1 passingns--shared--web1 passing$/);
  await act(page, "ns--shared--web");
  await see(page, "#keys tr", "10.1.0.1:80");
  assert.equal(await page.locator("#key-content button").count(), 0);
  await page.goBack();
  await act(page, "ns--own--web");
  await act(page, "Take offline");
  await see(page, "#keys-outcome.ok", "is offline");
  assert.deepEqual(await weights("own", "web"), []);
});
