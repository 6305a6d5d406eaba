// What the status page says about two sites and a witness with 100,000 keys, in Chromium. The tests share one installation
// and run in order.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { checkLayout, enter, open, press, see } from "./browser.mjs";
import { WITH_TOKENS, etcd } from "./clients.mjs";
import { call, directory, eventually, meridian, ready, run, signal, start } from "./installation.mjs";
import { STORE_KEYS, numbered, putAll } from "./store.mjs";

const HOME = "us/hub-1";
const STANDBY = "eu/hub-1";
const HEALTHY = "Yes, automatically and without losing a write";

after(start([HOME, STANDBY, "ap/witness", "ap/gateway"], WITH_TOKENS));
await ready(HOME);
await putAll(HOME, numbered("store/", STORE_KEYS));

const card = (name) => `[aria-label="Region ${name}"]`;
const overview = () => JSON.parse(meridian("status", `--dir=${HOME}`, "--json")).overview;

test("a standby that stores nothing shows its lag and its own revision", async () => {
  const page = await open(HOME);
  await see(page, "h1", HEALTHY);
  await see(page, card("eu"), /Behind the home\d+ revision/);
  signal("eu/etcd", "SIGSTOP");
  await ready(HOME);
  const stalledAt = Number((await call(HOME, "put", "key")).header.revision);
  for (let count = 0; count < 1000; count++) await etcd(HOME).put("key", `${count}`);
  await see(page, card("eu"), /Behind the home1,?\d{3} revisions/);
  const revision = await page.locator("#nodes tr", { hasText: STANDBY }).locator("td").nth(3).innerText();
  assert(Number(revision) < stalledAt, `the table shows ${revision} for a standby that has stopped before ${stalledAt}`);
  await checkLayout(page, "stalled");
  signal("eu/etcd", "SIGCONT");
  await see(page, "h1", HEALTHY);
});

test("with the standby down, writes depend on the witness's region, and the command to copy starts the standby", async () => {
  const page = await open(HOME);
  await see(page, card("ap"), "If ap is lostwrites continue");
  signal(STANDBY);
  await see(page, card("ap"), "If ap is lostwrites stop");
  await see(page, "#attention .command code", `meridian run --dir ${directory}/${STANDBY}`);
  await see(page, "#attention small code", `meridian remove ${STANDBY} --dir ${directory}/${HOME}`);
  assert.equal(await page.locator("#attention .command").count(), 1);
  assert(meridian("status", `--dir=${HOME}`).includes(`Run \`meridian run --dir ${directory}/${STANDBY}\` on ${STANDBY}`));

  await ready(HOME);
  signal("ap/");
  await see(page, "h1", "The home is unavailable");
  [STANDBY, "ap/witness", "ap/gateway"].forEach(run);
  await see(page, "h1", HEALTHY);
});

test("the header offers a login again when the node no longer accepts the token", async () => {
  const page = await open("ap/gateway");
  await press(page, "Log in");
  await enter(page, "Operator token", meridian("status", "--print-token", "--dir=ap/gateway").trim());
  await see(page, "#account", "Log out");
  signal("ap/gateway");
  await see(page, "h1", "this node does not respond");
  assert.doesNotMatch(await page.innerText("#detail"), /fetch/);
  run("ap/gateway");
  await see(page, "#account", "Log in");
});

test("after a move, the witness does not deny it", async () => {
  await eventually(() => overview().verdict.answer === "automatic");
  const { home, home_hub: hub } = overview();
  const other = home === "us" ? "eu" : "us";
  const page = await open("ap/gateway");
  await press(page.locator(card(other)), "Switch over");
  const [, ...words] = (await page.innerText("#introduction .command code")).split(" ");
  assert.equal(words.at(-1), `${directory}/${hub}`);
  meridian(...words);
  await see(page, "#moves", `${home} → ${other}`);
  const ofWitness = await open("ap/witness");
  await see(ofWitness, "#moves", "This node has no record of moves");
});
