// The daily work with the values of each protocol, in Chromium. The tests share one machine, and each has its own keys.

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { after, test } from "node:test";
import { MARKUP, checkLayout, screenshot, see } from "./browser.mjs";
import { WITH_TOKENS, consul, etcd, nacos, zookeeper } from "./clients.mjs";
import { act, assertDisabled, changedLines, descend, editorText, openAsOperator, review, search, type } from "./data.mjs";
import { eventually, ready, start } from "./installation.mjs";

const NODE = "us/hub-1";

after(start([NODE], [...WITH_TOKENS, "gateway.zookeeper.listen=:2181"]));
await ready(NODE);

const config = (size) => `server:
  port: 8080
spring:
  datasource:
    url: jdbc:postgresql://db.internal/orders
    hikari:
      maximum-pool-size: ${size}
export:
  directory: C:\\new\\x41
`;

const withCrlf = (text) => text.replaceAll("\n", "\r\n");

for (const { section, client, root, folders } of [
  { section: "etcd keys", client: etcd(NODE), root: "", folders: ["shop/"] },
  { section: "Consul keys", client: consul(NODE), root: "", folders: ["shop/"] },
  { section: "ZooKeeper nodes", client: zookeeper(NODE), root: "/", folders: ["shop/"] },
  { section: "Nacos configs", client: nacos(NODE), root: "", folders: ["shop/", "DEFAULT_GROUP/"] },
]) {
  test(`${section}: a person finds, edits, compares and rolls back a value with CRLF`, async () => {
    const folder = root + folders.join("");
    const key = `${folder}orders.yaml`;
    await client.put(key, withCrlf(config(10)));
    for (const name of ["gateway.yaml", "payments.yaml"]) await client.put(folder + name, "enabled: true");
    const page = await openAsOperator(NODE, section);
    assert.deepEqual(await search(page, "ORDERS"), [key]);
    assert.deepEqual(await search(page, "postgresql"), []);
    await page.getByLabel("Look in the values too").check();
    assert.deepEqual(await search(page, "db.internal"), [key]);

    await descend(page, ...folders, "orders.yaml");
    await act(page, "Edit");
    assert.equal(await editorText(page), config(10));
    await see(page, "#syntax-check.ok", "Valid YAML");
    await see(page, ".editor .cm-atom", "server");

    await type(page, config("20: 30"));
    await see(page, "#syntax-check.critical", "Invalid YAML in line 7");
    await checkLayout(page, `${section}-editor`);
    await act(page, "Review");
    await see(page, "#syntax-check.critical", "Invalid YAML");
    await assertDisabled(page, "Save");
    await act(page, "Back");

    await review(page, config(20));
    assert.deepEqual(await changedLines(page), [["      maximum-pool-size: 10"], ["      maximum-pool-size: 20"]]);
    assert.deepEqual(await changedLines(page, "mark"), [["10"], ["20"]]);
    await act(page, "Save");
    await see(page, "#keys-outcome.ok", "Saved");
    assert.equal(await client.get(key), withCrlf(config(20)));

    await act(page, "Its history");
    await act(page, "Show differences");
    await see(page, ".changes > li:first-child del mark", "10");
    await see(page, ".changes > li:first-child ins mark", "20");
    await checkLayout(page, `${section}-history`);
    if (section === "Nacos configs") await screenshot(page, "data", "#keys");
    await page.getByRole("button", { name: "Roll back to this" }).first().click();
    await see(page, "#key-content", "1 to put, 0 to delete");
    assert.deepEqual(await changedLines(page, "mark"), [["20"], ["10"]]);
    assert.equal(await client.get(key), withCrlf(config(20)));
    await act(page, "Make these changes");
    await see(page, "#keys-outcome.ok", "Changed 1");
    assert.equal(await client.get(key), withCrlf(config(10)));
  });
}

test("JSON is formatted without a change of its numbers, and broken JSON is written only on request", async () => {
  await etcd(NODE).put("json/limits", '{"id":12345678901234567890,"rate":1.10}');
  const page = await openAsOperator(NODE, "etcd keys");
  await descend(page, "json/", "limits");
  await act(page, "Edit");
  await act(page, "Format JSON");
  assert.equal(await editorText(page), '{\n  "id": 12345678901234567890,\n  "rate": 1.10\n}');
  await review(page, "id: 1");
  await see(page, "#syntax-check.critical", "Invalid JSON");
  await assertDisabled(page, "Save");
  await page.getByLabel("Write it despite this error").check();
  await act(page, "Save");
  await see(page, "#keys-outcome.ok", "Saved");
  assert.equal(await etcd(NODE).get("json/limits"), "id: 1");
});

test("an invisible character does not turn the check of the syntax off", async () => {
  await etcd(NODE).put("joined/app.yaml", 'message: "a\u200db"\n');
  const page = await openAsOperator(NODE, "etcd keys");
  await descend(page, "joined/", "app.yaml");
  await act(page, "Edit");
  await see(page, "#syntax-check.ok", "Valid YAML");
  await review(page, `${await editorText(page)}a: b: c\n`);
  await see(page, "#syntax-check.critical", "Invalid YAML in line 2");
  await assertDisabled(page, "Save");
});

test("an edit survives a look at another key", async () => {
  await etcd(NODE).put("drafts/first", "one");
  await etcd(NODE).put("drafts/second", "two");
  const page = await openAsOperator(NODE, "etcd keys");
  await descend(page, "drafts/", "first");
  await act(page, "Edit");
  await type(page, "changed");
  await descend(page, "second");
  await act(page, "Continue");
  assert.equal(await editorText(page), "changed");
  await act(page, "Review");
  await act(page, "Save");
  await see(page, "#keys-outcome.ok", "Saved");
  assert.deepEqual([await etcd(NODE).get("drafts/first"), await etcd(NODE).get("drafts/second")], ["changed", "two"]);
});

test("a Nacos config that clients encrypt gets no plaintext", async () => {
  const key = "vault/DEFAULT_GROUP/cipher-aes-database";
  await nacos(NODE).put(key, "c2VjcmV0", { encryptedDataKey: "a2V5" });
  const page = await openAsOperator(NODE, "Nacos configs");
  await descend(page, "vault/", "DEFAULT_GROUP/", "cipher-aes-database");
  await see(page, "#key-content", "only clients can encrypt");
  await assertDisabled(page, "Edit");
  await act(page, "New key");
  await page.getByLabel("Key", { exact: true }).fill(`${key}-2`);
  await review(page, "plaintext");
  await act(page, "Create");
  await see(page, "#keys-outcome.critical", "only clients can encrypt");
  await assert.rejects(nacos(NODE).get(`${key}-2`), /404/);
});

test("Nacos' namespaces have their titles, even an empty one", async () => {
  await nacos(NODE).put("7f3a/DEFAULT_GROUP/app", "x");
  for (const [customNamespaceId, namespaceName] of [["7f3a", "Staging"], ["empty", MARKUP]]) {
    await nacos(NODE).send("POST", "console/namespaces", { customNamespaceId, namespaceName });
  }
  const page = await openAsOperator(NODE, "Nacos configs");
  await see(page, "#tree li", "7f3a/Staging1");
  await see(page, "#tree li", `empty/${MARKUP}0`);
});

test("a Nacos config shows who listens to it", async () => {
  const client = nacos(NODE);
  await client.put("polled/DEFAULT_GROUP/app", "x");
  const md5 = createHash("md5").update("x").digest("hex");
  const fields = { "Listening-Configs": `app\x02DEFAULT_GROUP\x02${md5}\x02polled\x01` };
  const page = await openAsOperator(NODE, "Nacos configs");
  await descend(page, "polled/", "DEFAULT_GROUP/", "app");
  const poll = client.send("POST", "cs/configs/listener", fields, { "long-pulling-timeout": "25000", "x-real-ip": "10.0.0.7" });
  const shows = (text) => async () => {
    await act(page, "Its listeners");
    await see(page, "#key-content h3", "Listeners of");
    const content = await page.innerText("#key-content");
    await act(page, "Show the key");
    return content.includes(text);
  };
  await eventually(shows("10.0.0.7"));
  await client.put("polled/DEFAULT_GROUP/app", "y");
  await poll;
  await eventually(shows("No client listens"));
});
