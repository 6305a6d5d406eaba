// Exports and imports, in Chromium. The tests share one machine, and each has its own keys.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { see } from "./browser.mjs";
import { WITH_TOKENS, consul, nacos } from "./clients.mjs";
import { act, changedLines, exportPrefix, importFile, openAsOperator } from "./data.mjs";
import { ready, start } from "./installation.mjs";

const NODE = "us/hub-1";

after(start([NODE], WITH_TOKENS));
await ready(NODE);

test("Consul's keys return from a file with their bytes and flags", async () => {
  const client = consul(NODE);
  const flags = "18446744073709551615";
  await client.send("PUT", `kv/backup/binary?flags=${flags}`, Buffer.from([0xff, 0, 0x5c, 0x0d]));
  await client.put("backup/equal", "same");
  await client.put("backup/text", "old");
  const page = await openAsOperator(NODE, "Consul keys");
  const file = await exportPrefix(page, "backup/");
  assert.deepEqual(JSON.parse(file.buffer).at(-1), { key: "backup/text", flags: 0, value: btoa("old") });

  await client.send("DELETE", "kv/backup/binary");
  await client.put("backup/text", "new");
  await importFile(page, "", file);
  await see(page, "#key-content", "1 to create, 1 to replace, 1 equal");
  assert.deepEqual(await changedLines(page, "mark"), [["new"], ["old"]]);
  assert.equal(await client.get("backup/text"), "new");
  await act(page, "Import all");
  await see(page, "#keys-outcome.ok", "Imported 2 keys");
  assert.equal(await client.get("backup/text"), "old");
  assert.match(await client.send("GET", "kv/backup/binary"), new RegExp(`"Flags": ?${flags},\\s*"Value": ?"/wBcDQ=="`));
});

test("a Nacos namespace is copied through a file, with its types and without its encrypted configs", async () => {
  const client = nacos(NODE);
  await client.put("staging/SHOP/orders", "a: 1\r\nb: 2", { type: "yaml", desc: "Orders", appName: "shop" });
  await client.put("staging/SHOP/payments", "staging");
  await client.put("staging/SHOP/cipher-aes-database", "c2VjcmV0", { encryptedDataKey: "a2V5" });
  await client.put("production/SHOP/payments", "production");
  const page = await openAsOperator(NODE, "Nacos configs");
  const file = await exportPrefix(page, "staging/");
  await see(page, "#keys-outcome.warning", "Exported 2 keys to nacos-staging.zip, skipped 1");

  const damaged = Buffer.from(file.buffer);
  damaged[damaged.indexOf("SHOP/payments") + "SHOP/payments".length + 2] ^= 1;
  await importFile(page, "production/", { ...file, buffer: damaged });
  await see(page, "#keys-outcome.critical", "SHOP/payments does not match its checksum");

  const withBackslashes = Buffer.from(file.buffer.toString("latin1").replaceAll("SHOP/", "SHOP\\"), "latin1");
  await importFile(page, "staging/", { ...file, buffer: withBackslashes });
  await see(page, "#key-content", "0 to create, 0 to replace, 2 equal, 0 skipped");

  await importFile(page, "production/", file);
  await see(page, "#key-content", "1 to create, 1 to replace, 0 equal");
  await act(page, "Import only new keys");
  await see(page, "#keys-outcome.ok", "Imported 1 keys");
  const { content, type, desc, appName } = JSON.parse(await client.get("production/SHOP/orders", { show: "all" }));
  assert.deepEqual([content, type, desc, appName], ["a: 1\r\nb: 2", "yaml", "Orders", "shop"]);
  assert.equal(await client.get("production/SHOP/payments"), "production");
  await act(page, "History");
  await see(page, ".changes", 'yaml, appName "shop", desc "Orders"');
});
