// One test of each page, in Chromium. `cargo xtask test` runs only this file.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { open, see } from "./browser.mjs";
import { etcd } from "./clients.mjs";
import { act, changedLines, descend, openAsOperator, review } from "./data.mjs";
import { ready, start } from "./installation.mjs";

const NODE = "us/hub-1";

after(start([NODE]));
await ready(NODE);

test("the status page gives a verdict, and help for what needs attention", async () => {
  const page = await open(NODE);
  await see(page, "h1", "No: no standby can take over");
  await see(page, ".region.home", /Accepts writes.*If us is lostwrites stop/);
  await see(page, "#nodes", `${NODE}ready`);
  const [help] = await Promise.all([page.context().waitForEvent("page"), page.getByLabel("Help: no-standby").click()]);
  await see(help, "article h3", "no-standby");
  assert.equal(await help.locator("article :is(h1, h2, h3)").count(), 1);
});

test("the data page edits a key, and undoes that", async () => {
  const client = etcd(NODE);
  await client.put("shop/config", "replicas: 3");
  const page = await openAsOperator(NODE, "etcd keys");
  page.setDefaultTimeout(90_000);
  await descend(page, "shop/", "config");
  await act(page, "Edit");
  await review(page, "replicas: 5");
  assert.deepEqual(await changedLines(page, "mark"), [["3"], ["5"]]);
  await act(page, "Save");
  await see(page, "#keys-outcome.ok", "Saved");
  assert.equal(await client.get("shop/config"), "replicas: 5");
  await act(page, "Undo this");
  await act(page, "Make these changes");
  await see(page, "#keys-outcome.ok", "Changed 1");
  assert.equal(await client.get("shop/config"), "replicas: 3");
});
