// The data page on a store of 100,000 keys, in Chromium. The tests share one machine, and each has its own keys.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { buffer } from "node:stream/consumers";
import { after, test } from "node:test";
import { checkLayout, enter, press, see } from "./browser.mjs";
import { WITH_TOKENS, consul, nacos } from "./clients.mjs";
import { act, descend, editorText, exportPrefix, importFile, logIn, openAsOperator, openLogin, review, search, type } from "./data.mjs";
import { directory, eventually, ip, ready, start, token } from "./installation.mjs";
import { STORE_KEYS, numbered, putAll } from "./store.mjs";

const NODE = "us/hub-1";

/** For a step that handles the whole store. */
const BULK_TIMEOUT_MS = 600_000;

after(start([NODE], WITH_TOKENS));
await ready(NODE);

const client = consul(NODE);
await putAll(NODE, numbered("store/", STORE_KEYS));

const openConsul = () => openAsOperator(NODE, "Consul keys");
const entriesOf = async (folder) => JSON.parse(await client.send("GET", `kv/${folder}?recurse`)).map(({ Key, Value }) => [Key, atob(Value ?? "")]);
const withValues = (keys) => keys.map((key) => [key, key]);
const fileOf = (content) => ({ name: "keys", mimeType: "application/octet-stream", buffer: Buffer.from(content) });
const button = (page, name) => page.locator("#keys").getByRole("button", { name });

async function openHistory(folder) {
  const page = await openConsul();
  await page.getByLabel("Prefix").fill(folder);
  await act(page, "History");
  return page;
}

/** Presses `name` until it is gone, and returns the texts of `selector` on all pages. */
async function readPages(page, selector, name) {
  const texts = [];
  for (;;) {
    await page.locator(selector).first().waitFor();
    texts.push(...await page.locator(selector).allTextContents());
    if (await button(page, name).count() === 0) return texts;
    await button(page, name).click();
  }
}

test("a folder whose keys were deleted one by one returns whole", async () => {
  const keys = numbered("single/", 250);
  await putAll(NODE, keys);
  for (const key of keys) await client.send("DELETE", `kv/${key}`);
  const page = await openHistory("single/");
  await see(page, "#key-content", "There are earlier changes");
  await checkLayout(page, "history-pages");
  await act(page, "Earlier changes");
  await page.locator(".changes > li", { hasText: `delete ${keys[0]}` }).getByRole("button", { name: "Return to before" }).click();
  await see(page, "#key-content", "250 to put");
  assert.deepEqual(await readPages(page, ".changes > li > .row code", "Next page"), keys);
  await act(page, "Make these changes");
  await see(page, "#keys-outcome.ok", "Changed 250 keys, skipped 0");
  assert.deepEqual(await entriesOf("single/"), withValues(keys));
});

test("the pages of a history have each change once, also within one revision", async () => {
  const keys = numbered("together/", 450);
  await putAll(NODE, keys);
  await client.send("DELETE", "kv/together/?recurse");
  const rows = await readPages(await openHistory("together/"), ".changes > li > .row > span", "Earlier changes");
  assert.deepEqual(rows.slice(0, keys.length), keys.map((key) => `delete ${key}`).reverse());
  assert.deepEqual(rows.slice(keys.length).sort(), keys.map((key) => `put ${key}`));
});

test("a key returns to one of many versions, by its page or by a local time", async () => {
  await client.put("versions/key", "first");
  const between = Math.ceil(Date.now() / 1000) * 1000 + 1000;
  await eventually(() => Date.now() > between + 1000);
  for (let number = 0; number < 60; number++) await client.put("versions/key", `v${number}`);
  const page = await openConsul();
  await descend(page, "versions/", "key");
  await act(page, "Its history");
  await act(page, "Show differences");
  await see(page, ".changes ins", "v59");
  assert.equal((await readPages(page, ".changes ins", "Earlier changes")).length, 61);

  await page.getByLabel("Time or revision").fill("yesterday");
  await act(page, "Show until then");
  await see(page, "#keys-outcome.critical", "is not a revision");
  await page.getByLabel("Time or revision").fill(await page.evaluate((time) => new Date(time).toLocaleString("sv"), between));
  await act(page, "Return to then");
  await act(page, "Make these changes");
  await see(page, "#keys-outcome.ok", "Changed 1");
  assert.equal(await client.get("versions/key"), "first");
});

test("the export of a small folder with its own key imports again", async () => {
  await client.put("small/", "");
  await putAll(NODE, numbered("small/", 6));
  const before = await entriesOf("small/");
  const page = await openConsul();
  const file = await exportPrefix(page, "small/");
  await see(page, "#datacenter", "Datacenter us");
  await client.send("DELETE", "kv/small/?recurse");
  await importFile(page, "small/", file);
  await act(page, "Import all");
  await see(page, "#keys-outcome.ok", "Imported 7 keys");
  assert.deepEqual(await entriesOf("small/"), before);
});

test("a search has pages, survives Back, and exports only what it has found", async () => {
  await client.put("found/by-value", "a needle");
  const page = await openConsul();
  await search(page, "store/0002");
  assert.equal(await button(page, "Next page").count(), 0);
  await search(page, "store/001");
  assert.deepEqual(await readPages(page, "#key-content td:first-child", "Next page"), numbered("store/", 2000).slice(1000));
  await page.goBack();
  await see(page, "#key-content td", "store/001600");
  await page.getByLabel("Look in the values too").check();
  assert.deepEqual(await search(page, "NEEDLE"), ["found/by-value"]);
  await act(page, "found/by-value");
  await see(page, "#key-content h3", "Key found/by-value");
  assert.equal(await page.getByRole("searchbox").inputValue(), "NEEDLE");
  await page.goBack();
  await see(page, "#key-content td", "a needle");
  const [download] = await Promise.all([page.waitForEvent("download"), act(page, "Export")]);
  assert.deepEqual(JSON.parse(await buffer(await download.createReadStream())).map(({ key }) => key), ["found/by-value"]);
});

test("a new key's name continues its folder, and no edit is discarded without a question", async () => {
  await putAll(NODE, ["drafts/first", "drafts/second"]);
  const page = await openConsul();
  await descend(page, "drafts/", "first");
  await act(page, "New key");
  await page.keyboard.type("timeout");
  assert.equal(await page.getByLabel("Key", { exact: true }).inputValue(), "drafts/timeout");
  await type(page, "30s");
  await descend(page, "second");
  for (const name of ["Edit", "New key", "Log out"]) {
    await press(page, name);
    await see(page, "#key-content h3", "Discard your changes?");
    await act(page, "Continue");
    assert.equal(await editorText(page), "30s");
    await descend(page, "second");
  }
  await act(page, "Edit");
  await see(page, "#key-content h3", "Discard your changes?");
  await act(page, "Discard");
  assert.equal(await editorText(page), "drafts/second");
});

test("a write whose response is lost is never said to have failed", async () => {
  await client.put("lost/key", "old");
  const page = await openConsul();
  await descend(page, "lost/", "key");
  await act(page, "Edit");
  await review(page, "new");
  await page.route("**/keys", async (route) => {
    await route.fetch({ headers: { ...route.request().headers(), "sec-fetch-site": "same-origin" } });
    await route.abort();
  }, { times: 1 });
  await act(page, "Save");
  await see(page, "#keys-outcome.critical", "The change may have been made");
  assert.equal(await client.get("lost/key"), "new");
  await act(page, "Save");
  await see(page, "#keys-outcome.ok", "Saved. The key has this value already");
});

test("a semaphore lists its holders and counts its waiters, and a lock does not count them", async (t) => {
  const files = { CONSUL_CACERT: "ca.crt", CONSUL_CLIENT_CERT: "client.crt", CONSUL_CLIENT_KEY: "client.key" };
  const env = { PATH: process.env.PATH, CONSUL_HTTP_ADDR: `https://${ip(NODE)}:8500`, CONSUL_HTTP_TOKEN: token };
  for (const [name, file] of Object.entries(files)) env[name] = `${directory}/client/${file}`;
  const lock = (...args) => {
    const child = spawn("consul", ["lock", "-pass-stdin", ...args, "echo held; cat"], { env });
    t.after(() => {
      child.kill("SIGKILL");
      child.stdin.end();
    });
    return child;
  };
  await Promise.all([lock("-n=2", "locks/pool"), lock("-n=2", "locks/pool"), lock("locks/single")].map(({ stdout }) => once(stdout, "data")));
  for (let count = 0; count < 3; count++) lock("-n=2", "locks/pool");
  await eventually(async () => (await entriesOf("locks/pool/")).length === 6);
  const page = await openConsul();
  await page.getByLabel("Prefix").fill("locks/");
  await act(page, "Leases and locks");
  const rows = page.locator("#key-content table").first().locator("tbody tr");
  await rows.first().waitFor();
  const describe = (row) => [row.cells[0].textContent, row.cells[1].querySelectorAll("a").length, row.cells[3].textContent];
  assert.deepEqual(await Promise.all((await rows.all()).map((row) => row.evaluate(describe))), [["locks/pool/", 2, "3"], ["locks/single/.lock", 1, "unknown"]]);

  // Without the list of holders, each of them would lose its slot.
  await page.getByLabel("Prefix").fill("locks/pool/");
  await act(page, "History");
  await page.getByRole("button", { name: "Return to before" }).last().click();
  await see(page, "#key-content", "0 to put, 0 to delete, 6 skipped");
});

test("an undo offers the option that its message names", async () => {
  const { ID } = JSON.parse(await client.send("PUT", "session/create"));
  await client.put("owned/key", "old");
  await client.send("PUT", `kv/owned/key?acquire=${ID}`, "new");
  const page = await openHistory("owned/");
  await page.getByRole("button", { name: "Revert" }).first().click();
  await see(page, "#key-content", "0 to put, 0 to delete, 1 skipped");
  assert.doesNotMatch(await page.innerText("#keys"), /--/);
  await page.getByLabel("Include leases and locks").click();
  await act(page, "Make these changes");
  await see(page, "#keys-outcome.ok", "Changed 1");
  assert.equal(await client.get("owned/key"), "old");
});

test("a damaged file, a proxy and a lost connection each get a message that names the cause", async () => {
  const page = await openConsul();
  const valid = '[{"key": "files/key", "flags": 0, "value": "eA=="}]';
  for (const [content, message] of [
    ["key = value", "is not JSON"],
    [Buffer.from(`\ufeff${valid}`, "utf16le"), "is not UTF-8"],
    [valid.replace("eA==", "x!"), "entry 1 is not base64"],
  ]) {
    await importFile(page, "", fileOf(content));
    await see(page, "#keys-outcome.critical", message);
  }
  await importFile(page, "", fileOf(`\ufeff${valid}\r\n`));
  await see(page, "#key-content", "1 to create");
  await importFile(page, "", fileOf(valid.replace("files/key", "/leading/slash")));
  await see(page, "#key-content", "0 to create, 0 to replace, 0 equal, 1 skipped");
  await press(page.locator("#sections"), "Nacos configs");
  await see(page, "#sections [aria-current=true]", "Nacos configs");
  await importFile(page, "public/", fileOf(valid));
  await see(page, "#keys-outcome.critical", "is not a ZIP file");

  for (const [respond, message] of [
    [(route) => route.abort(), "The connection to the node has failed"],
    [(route) => route.fulfill({ contentType: "text/html", body: "<h1>Sign in</h1>" }), "A proxy has responded"],
  ]) {
    await page.route("**/keys", respond);
    await act(page, "Browse");
    await see(page, "#keys-outcome.critical", message);
    await page.unrouteAll({ behavior: "wait" });
  }
});

test("a login that has ended leads to the form, and the edit is kept for those who may read its key", async () => {
  await client.put("team/key", "old");
  const secret = await client.addToken("team", 'key_prefix "team/" { policy = "write" }');
  const page = await openLogin(NODE);
  await logIn(page, "Consul token", secret);
  await descend(page, "team/", "key");
  await act(page, "Edit");
  await review(page, "new");
  const revoke = async (policy) => {
    const { AccessorID } = JSON.parse(await client.send("GET", "acl/tokens")).find(({ Policies }) => Policies?.[0].Name === policy);
    await client.send("DELETE", `acl/token/${AccessorID}`);
  };
  await revoke("team");
  await act(page, "Save");
  await see(page, "#login-error", "no longer accepts your login");

  await logIn(page, "Consul token", await client.addToken("stranger", 'key_prefix "other/" { policy = "write" }'));
  await press(page.locator("#sections"), "Consul keys");
  await act(page, "Continue");
  await see(page, "#keys-outcome.critical", "permission denied");
  assert.doesNotMatch(await page.innerText("#key-content"), /team/);
  await revoke("stranger");
  await act(page, "Browse");
  await see(page, "#sign-in:visible", "no longer accepts your login");

  await page.getByLabel("Kind of login").selectOption("operator");
  await page.locator("#token").focus();
  await enter(page, "Operator token", token);
  await act(page, "Continue");
  assert.equal(await editorText(page), "new");
});

test("a new Nacos config gets the chosen type, and services differ by their case", async () => {
  const page = await openAsOperator(NODE, "Nacos configs");
  await act(page, "New key");
  await page.keyboard.type("public/SHOP/limits");
  await page.getByLabel("Syntax").selectOption("json");
  await review(page, "5");
  await act(page, "Create");
  await see(page, "#keys-outcome.ok", "Saved");
  assert.equal(JSON.parse(await nacos(NODE).get("public/SHOP/limits", { show: "all" })).type, "json");

  for (const [serviceName, port] of [["Pay", 1], ["pay", 2], ["pay", 3]]) {
    await nacos(NODE).send("POST", "ns/instance", { serviceName, ip: "10.1.0.1", port, metadata: '{"preserved.heart.beat.timeout": "600000", "preserved.ip.delete.timeout": "600000"}' });
  }
  await press(page.locator("#sections"), "Services");
  await see(page, "#keys tbody", /Pay1 passing.*pay2 passing/);
  await page.getByRole("link", { name: "Pay", exact: true }).click();
  await see(page, "#keys tr", "10.1.0.1:1");
  assert.equal(await page.locator("#keys tbody tr").count(), 1);
});

test("the export of the whole store imports again", async () => {
  const page = await openConsul();
  page.setDefaultTimeout(BULK_TIMEOUT_MS);
  const file = await exportPrefix(page, "store/");
  await client.send("DELETE", "kv/store/?recurse");
  await importFile(page, "", file);
  await see(page, "#key-content", `${STORE_KEYS} to create`);
  await act(page, "Import all");
  await see(page, "#keys-outcome.ok", `Imported ${STORE_KEYS} keys, skipped 0`);
  assert.deepEqual(await entriesOf("store/"), withValues(numbered("store/", STORE_KEYS)));
});
