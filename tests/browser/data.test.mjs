// Editing keys, and the views of services, leases and locks, in Chromium. The tests share one installation and run in order.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { after, test } from "node:test";
import { MARKUP, checkLayout, enter, open, screenshot, see } from "./browser.mjs";
import { act, changedLines, editorText, review } from "./data.mjs";
import { admin, directory, etcdctlOptions, eventually, send, start, token } from "./installation.mjs";

const NODE = "eu/gateway";
const SCRIPT = `</textarea><script>alert(1)</script>${MARKUP}`;

after(start(["us/hub-1", NODE, "ap/gateway"], ["audit.file=audit.log", "gateway.etcd.operators=client", "gateway.consul.http=:8500", `gateway.consul.tokens=${token}`]));

const etcdctl = (...args) => execFileSync("etcdctl", [...etcdctlOptions(NODE), ...args], { encoding: "utf8" });
const stored = (key, ...args) => etcdctl("get", key, "--print-value-only", ...args).slice(0, -1);
const consul = (node, method, path, body) => send(node, 8500, method, `/v1/${path}?token=${token}`, body);

/** Follows a link in a new tab. */
async function visit(fragment) {
  const page = await open(NODE);
  await see(page, "#nodes", /(ready.*){3}/);
  await page.goto("about:blank");
  await page.goto(`${admin(NODE)}/data.html${fragment}`);
  await enter(page, "Operator token", token);
  return page;
}

test("a key with a script is created, edited, deleted and restored, and each write is audited", async () => {
  const key = `app/${MARKUP} a+b&c#100%`;
  const page = await visit("#etcd/list/app/");
  await see(page, "#key-content", "There are none");
  await act(page, "New key");
  await page.getByLabel("Key", { exact: true }).fill(key);
  await review(page, `\none\n${SCRIPT}\nthree\n`);
  assert.equal(stored(key), "");
  await act(page, "Create");
  await see(page, "#keys-outcome.ok", "Saved in revision");

  const linked = await visit(new URL(page.url()).hash);
  await see(linked, "#key-content h3", key);
  assert.doesNotMatch(await linked.innerText("#key-content"), /three/);
  await act(linked, "Edit");
  assert.equal(await editorText(linked), stored(key));
  const edited = `\n1\n${SCRIPT}\nthree\n${SCRIPT}\n`;
  await review(linked, edited);
  assert.deepEqual(await changedLines(linked), [["one"], ["1", SCRIPT]]);
  await act(linked, "Save");
  await see(linked, "#keys-outcome.ok", "Saved");
  assert.equal(stored(key), edited);

  await act(linked, "Delete…");
  await see(linked, "#keys del", SCRIPT);
  assert.equal(await linked.locator("#keys :is(img, script)").count(), 0);
  await act(linked, "Delete");
  await see(linked, "#key-content", "does not exist");
  await act(linked, "Undo this");
  await act(linked, "Make these changes");
  await see(linked, "#keys-outcome.ok", "Changed 1");
  assert.equal(stored(key), edited);

  const log = () => readFileSync(`${directory}/${NODE}/audit.log`, "utf8");
  const writes = () => [...log().matchAll(/"user":"operator token 1".*"action":"(\w+).*"outcome":"Changed 1/g)].map(([, verb]) => verb);
  await eventually(() => writes().join() === "put,put,delete,undo");
  assert.doesNotMatch(log(), /three/);
});

test("a concurrent change is not overwritten, and the operator's text is kept", async () => {
  const config = (replicas, level) => `name: shop\nreplicas: ${replicas}\nlog: ${level}`;
  etcdctl("put", "shop/config", config(3, "info"));
  const page = await visit("#etcd/key/shop/config");
  await act(page, "Edit");
  await review(page, config(5, "info"));
  etcdctl("put", "shop/config", config(3, "debug"));
  await act(page, "Save");
  await see(page, "#keys-outcome.warning", "someone has changed this key");
  assert.equal(stored("shop/config"), config(3, "debug"));
  assert.deepEqual(await changedLines(page), [["replicas: 3", "log: debug"], ["replicas: 5", "log: info"]]);
  await checkLayout(page, "conflict");
  await screenshot(page, "edit", "#keys");
  await act(page, "Back");
  await review(page, config(5, "debug"));
  await act(page, "Save");
  await see(page, "#keys-outcome.ok", "Saved");
  assert.equal(stored("shop/config"), config(5, "debug"));
});

test("an edit keeps the bytes that a text field would change", async () => {
  const value = "a\r\n\x1b\\x41\u202e";
  etcdctl("put", "binary", value);
  const page = await visit("#etcd/key/binary");
  await act(page, "Edit");
  await review(page, `${await editorText(page)}!`);
  await act(page, "Save");
  await see(page, "#keys-outcome.ok", "Saved");
  assert.equal(stored("binary"), `${value}!`);
});

test("a lock shows its holder, and a lease its keys", async (t) => {
  const lock = (node) => {
    const child = spawn("etcdctl", [...etcdctlOptions(node), "lock", "--ttl=60", "jobs/nightly"]);
    t.after(() => child.kill("SIGKILL"));
    return child;
  };
  const lease = String(await once(lock("ap/gateway").stdout, "data")).trim().split("/").at(-1);
  lock(NODE);
  await eventually(() => etcdctl("get", "--prefix", "--keys-only", "jobs/").match(/nightly/g).length === 2);
  etcdctl("put", `--lease=${lease}`, `jobs/${MARKUP}`, "x");
  const page = await visit("#etcd/owners/jobs/");
  await see(page, "#keys tr", new RegExp(`^jobs/nightly/lease ${lease}.* · ap · etcd.*1$`));
  await see(page, "#keys tr", new RegExp(`^lease ${lease}\\d+ of 60 sjobs/<img.*jobs/nightly/${lease}$`));
  await checkLayout(page, "locks");

  // Without its lease, the holder's key would block the lock for ever.
  await act(page, `jobs/nightly/${lease}`);
  await act(page, "Delete…");
  await see(page, "#key-content", "cannot bring back");
  await act(page, "Delete");
  await see(page, "#keys-outcome.ok", "Deleted");
  etcdctl("lease", "revoke", lease);
  await act(page, "Undo this");
  await see(page, "#key-content", "0 to put, 0 to delete, 1 skipped");
});

test("services show their health in every region, and a query the answer in each", async () => {
  const register = (node, Service, Address, Status) => consul(node, "PUT", "catalog/register",
    { Node: "web-1", Address, Service: { ID: Service, Service, Port: 80 }, Check: { CheckID: Service, ServiceID: Service, Name: SCRIPT, Status } });
  await register("us/hub-1", "web", "10.1.0.1", "passing");
  await register(NODE, "web", "10.2.0.1", "critical");
  await register("ap/gateway", "web", "10.3.0.1", "warning");
  await register(NODE, MARKUP, "10.2.0.1", "passing");
  await consul(NODE, "POST", "query", { Name: "nearest", Service: { Service: "web", Failover: { Datacenters: ["us"] } }, Meridian: { Global: true } });
  const page = await visit("#services/catalog/");
  await see(page, "#keys table", /^Serviceapeuus<img.*web1 warning1 critical1 passing$/);
  await checkLayout(page, "services");
  await act(page, "web");
  await see(page, "#keys tr", `critical${SCRIPT}euweb-1`);
  await page.goBack();
  await act(page, "nearest");
  for (const [node, expected] of [["us/hub-1", "us"], [NODE, "us"], ["ap/gateway", "ap"]]) {
    const { Datacenter, Nodes } = await consul(node, "GET", "query/nearest/execute");
    assert.equal(Datacenter, expected);
    await see(page, "#keys tr", `${node.slice(0, 2)}${Nodes[0].Node.Address}:80 in ${Datacenter}`);
  }
});

test("an operator gets only the permissions of their etcd login", async () => {
  for (const line of ["user add root:secret", "user add ann:secret", "role add ann", "role grant-permission ann read shop/ --prefix", "user grant-role ann ann", "auth enable"]) {
    etcdctl(...line.split(" "));
  }
  const page = await visit("#etcd/key/shop/config");
  const actAs = async (user) => {
    await page.getByLabel("etcd user", { exact: true }).fill(user);
    await page.getByLabel("etcd password").fill("secret");
    await page.keyboard.press("Enter");
  };
  await see(page, "#keys-outcome.critical", "needs an etcd user");
  await actAs("ann");
  await act(page, "Edit");
  await review(page, "mine");
  await act(page, "Save");
  await see(page, "#keys-outcome.critical", "permission denied");
  assert.match(stored("shop/config", "--user=root:secret"), /replicas/);
  await actAs("root");
  await act(page, "Save");
  await see(page, "#keys-outcome.ok", "Saved");

  await actAs("ann");
  for (const view of ["etcd/key/binary", "etcd/owners/jobs/", "services/catalog/w", "services/service/web", "services/query/nearest"]) {
    const [response] = await Promise.all([page.waitForResponse("**/keys"), page.goto(`${admin(NODE)}/data.html#${view}`)]);
    assert.equal(response.status(), 200);
    await see(page, "#keys-outcome.critical", "permission denied");
    assert.equal(await page.innerText("#key-content"), "");
  }
});
