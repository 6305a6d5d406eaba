// The status page in Chromium, against real processes. Run it with `cargo xtask suite browser`.
//
// The tests share one installation and run in order.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { after, test } from "node:test";
import { MARKUP, browser, checkLayout, enter, fitsWidth, open, press, screenshot, see } from "./browser.mjs";
import { act } from "./data.mjs";
import { admin, call, meridian, run, signal, start, token } from "./installation.mjs";

const HEALTHY = "Yes, automatically and without losing a write";

after(start(["us/hub-1", "eu/hub-1", "eu/hub-2", "ap/hub-1", "ap/hub-2", "ap/hub-3", "us/gateway", "eu/gateway", "ap/gateway"]));

const region = (page, name) => page.getByLabel(`Region ${name}`);
const top = (node) => JSON.parse(meridian("status", "--admin", admin(node), "--output", "json")).overview;

test("a gateway shows all regions and hubs, as does meridian status", async () => {
  const page = await open("ap/gateway");
  await see(page, "h1", HEALTHY);
  await see(page, ".region.standby", "in sync");
  await see(page, "#nodes", "waiting hub");
  await see(page, "#charts > :nth-child(3) .u-legend", /[1-9][\d.]*\/s/);
  await see(page, "#charts > div", /Latency.*\d ms/);
  await see(page, "#charts > div", /Errors.*\d\/s/);
  await see(page, ".home .etcd", /hub-1 \(leader\).*of 8 GiB.*Free disk\d/);
  await see(page, "#facts", "Backup");
  assert.equal(await page.locator(".link.ok").count(), 2);
  assert.equal(top("ap/gateway").home_hub, "us/hub-1");
  assert.match(meridian("status", "--details", "--admin", admin("ap/gateway")), /^us +home .* Accepts writes$/m);
});

test("the checks need a valid token", async () => {
  const page = await open("us/hub-1");
  await press(region(page, "eu"), "Run checks");
  await enter(page, "Operator token", "not-the-right-token");
  await see(page, "#login-error", "does not accept");
  const [, ...words] = (await page.innerText("#local-token code")).split(" ");
  await enter(page, "Operator token", meridian(...words).trim());
  await see(page, "#outcome.ok", "all checks passed");
  await page.reload();
  await press(page, "Log out");
  await see(page, "#account", "Log in");
  assert.deepEqual([await page.evaluate(() => sessionStorage.length), await page.context().cookies()], [0, []]);
});

test("another page cannot start an action, even if the browser adds credentials", async (t) => {
  const host = new URL(admin("us/hub-1")).hostname;
  const form = `<!doctype html><form method="post" action="${admin("us/hub-1")}/move?switchover&to=ap"><button>Send</button></form>`;
  const server = createServer((_, response) => response.end(form)).listen(0, host);
  t.after(() => server.close());
  await once(server, "listening");
  const page = await browser.newPage({ extraHTTPHeaders: { authorization: `Bearer ${token}` } });
  await page.goto(`http://${host}:${server.address().port}`);
  await press(page, "Send");
  await see(page, "body", "requests from this web page are not allowed");
});

test("an operator browses hostile keys, sees who deleted them, and undoes that", async () => {
  const page = await open("eu/gateway", { viewport: { width: 360, height: 740 } });
  await see(page, "h1", HEALTHY);
  const names = [MARKUP, "`code`\"'", "\x1b[2J\n\u202etxt.exe", "\\x41", "__proto__", "../../keys?a#b", "w".repeat(3000)];
  const keys = [...names.map((name) => Buffer.from(`shop/${name}`)), Buffer.from("shop/\xff\x00", "latin1")];
  for (const key of keys) await call("ap/gateway", "put", key, { value: `secret ${MARKUP}` });
  const stored = async () => (await call("us/gateway", "range", "shop/", { range_end: "shop0" })).kvs?.map(({ key, value }) => [key, value]);
  const [before, bodies] = [await stored(), []];
  await page.route("**/keys", async (route) => {
    const response = await route.fetch({ headers: { ...route.request().headers(), "sec-fetch-site": "same-origin" } });
    bodies.push(await response.text());
    await route.fulfill({ response });
  });

  await press(page, "Data");
  await enter(page, "Operator token", token);
  await act(page, "shop/");
  await see(page, "#key-content", "shop/\\x1b[2J\\x0a\\xe2\\x80\\xaetxt.exe");
  assert.doesNotMatch(await page.innerText("#key-content"), /meridian/);
  for (const name of ["shop/\\xff\\x00", "shop/\\\\x41", `shop/${MARKUP}`]) {
    await act(page, name);
    await act(page, "Its history");
    await see(page, "#key-content .changes", /Revision \d+.*put.*127\.[\d.]+ · ap · etcd/);
    await page.getByLabel("Prefix").fill("shop/");
    await act(page, "Browse");
  }
  await see(page, "#key-content", "__proto__");
  assert.doesNotMatch(bodies.join(), /secret/);
  await page.unrouteAll({ behavior: "wait" });
  await act(page, "Show values");
  await see(page, "#key-content pre", `secret ${MARKUP}`);

  await call("ap/gateway", "deleterange", "shop/", { range_end: "shop0" });
  await act(page, "History");
  await see(page, "#key-content .changes > li", "delete");
  assert.equal(await page.locator("#key-content :is(pre, .difference)").count(), 0);
  await page.getByRole("button", { name: "Revert" }).first().click();
  await see(page, "#key-content", "8 to put, 0 to delete");
  assert.equal(await stored(), undefined);
  assert(await page.evaluate(() => keys.scrollWidth <= keys.clientWidth));
  await act(page, "Make these changes");
  await see(page, "#keys-outcome.ok", "Changed 8 keys");
  assert.deepEqual(await stored(), before);
  await act(page, "Undo this");
  await see(page, "#key-content", "0 to put, 8 to delete");
  assert.equal(await page.locator("img[src=x]").count(), 0);

  await page.getByLabel("Prefix").fill("meridian/");
  await act(page, "Browse");
  await see(page, "#keys-outcome.critical", "reserved");
  await press(page.locator("#sections"), "Services");
  await see(page, "#keys-outcome.critical", "does not serve service discovery");
});

test("healthy sites need no attention", async () => {
  const page = await open("us/hub-1");
  await see(page, "h1", HEALTHY);
  await page.locator("#attention").waitFor({ state: "hidden" });
  await page.locator(".etcd .status.critical").first().waitFor({ state: "hidden" });
  await screenshot(page, "page", "#charts");
  await checkLayout(page, "healthy");
});

test("stopped machines are one item, with its consequences and one command", async () => {
  const page = await open("us/hub-1");
  const only = "#attention > ul > li:only-child";
  signal("ap/hub-3");
  await see(page, only, /^ap\/hub-3 does not respond.*ap has 2 of its 3 machines.*meridian remove ap\/hub-3.*meridian run --dir/);
  await checkLayout(page, "one-machine");
  signal("ap/hub-1");
  await see(page, only, /^ap\/hub-1 and ap\/hub-3 do not respond.*the arbiter.*meridian recover --dry-run.*on ap\/hub-2/);
  await see(page, "#facts .critical", "Lacks a member");
  await see(page, "h1", /the arbiter lacks a member/);
  assert.equal(await page.locator("#attention .command").count(), 1);
  await screenshot(page, "cause", "#attention");
  await checkLayout(page, "majority");
  ["ap/hub-1", "ap/hub-3"].forEach(run);
  await page.locator("#attention").waitFor({ state: "hidden" });
});

test("the page fits a phone, and follows the color scheme", async () => {
  const page = await open("us/gateway", { viewport: { width: 360, height: 740 }, isMobile: true, colorScheme: "dark" });
  const brightness = () => page.evaluate(() => Number(getComputedStyle(document.body).backgroundColor.match(/\d+/)));
  await see(page, "h1", HEALTHY);
  assert(await fitsWidth(page));
  assert((await brightness()) < 50);
  await screenshot(page, "phone", ".region.standby");
  await press(page, "Theme");
  assert((await brightness()) > 200);
});

test("a switchover works by keyboard alone, and shows its progress", async () => {
  const page = await open("us/hub-1");
  await see(page, "h1", HEALTHY);
  const focused = page.locator("[data-action=switchover][value=eu]:focus");
  for (let presses = 0; !(await focused.count()); presses++) {
    assert(presses < 50, "Tab does not reach the button");
    await page.keyboard.press("Tab");
  }
  // The focus must survive an update.
  await page.locator("#observer", { hasNotText: await page.innerText("#observer") }).waitFor();
  await page.keyboard.press("Enter");
  await enter(page, "Operator token", token);
  await enter(page, "Type eu to confirm", "ap");
  await see(page, "#start:disabled", "Switch over to eu");
  await enter(page, "Type eu to confirm", "eu");
  await see(page, "#outcome.ok", "eu is now the home");
  await see(page, "#steps", /writes paused.*handed over to eu/);
  await screenshot(page.locator("#operation"), "switchover");
  await page.keyboard.press("Escape");
  await page.locator("#operation").waitFor({ state: "hidden" });
  await see(page, "#moves", /us → eu.*writes waited/);
});

test("markup in a key or in any name is shown as text", async () => {
  await call("eu/etcd", "put", MARKUP);
  const page = await open(top("eu/gateway").home_hub, { viewport: { width: 360, height: 740 } });
  await see(page, "h1", "Yes, automatically");
  await press(region(page, "us"), "Switch over");
  await enter(page, "Operator token", token);
  await see(page, "#outcome.critical", "clients write directly");
  await see(page, "#steps .warning", MARKUP);
  assert(await page.locator("#start").isHidden());
  // These fields have fixed values, which no other node can choose.
  const isFixed = (key, value) => ["level", "unit", "page"].includes(key) || ["home", "standby"].includes(value);
  await page.route("**/overview.json", async (route) => route.fulfill({
    json: JSON.parse(await (await route.fetch()).text(), (key, value) =>
      (typeof value === "string" && !isFixed(key, value) ? `${value}"'>${MARKUP}${"x".repeat(63)}` : value)),
  }));
  for (const part of ["h1", "#attention", "#regions", ".u-legend", "#moves", "#nodes"]) await see(page, part, MARKUP);
  assert.equal(await page.locator("img[src=x]").count(), 0);
  assert(await fitsWidth(page));
  await assert.rejects(page.evaluate((html) => (document.body.innerHTML = html), MARKUP), /TrustedHTML/);
  await page.unrouteAll({ behavior: "ignoreErrors" });
});

test("a gateway follows the loss of the arbiter, of the home, and of itself", async () => {
  const page = await open("ap/gateway", { colorScheme: "dark" });
  await see(page, "h1", "Yes, automatically");
  signal("arbiter", "SIGSTOP");
  await see(page, "h1", "No: a failover needs the arbiter");
  const link = page.getByLabel("Help: ").first();
  const code = (await link.getAttribute("aria-label")).replace("Help: ", "");
  const [help] = await Promise.all([page.context().waitForEvent("page"), link.click()]);
  await see(help, "h3", code);
  await help.close();
  signal("eu");
  await see(page, "h1", "The home is unavailable");
  await see(page, ".region.standby", "take over at revision");
  await screenshot(page, "outage", "#regions");
  await checkLayout(page, "outage");
  signal("arbiter", "SIGCONT");
  await see(page, "#moves", /2\s*failover\s*eu → (ap|us)/);
  // One of the arbiter's three members was in eu.
  await see(page, "h1", "No: the arbiter lacks a member");
  ["eu/hub-1", "eu/hub-2", "eu/gateway"].forEach(run);
  await see(page, "h1", HEALTHY);
  signal("ap/gateway");
  await see(page, "h1", "this node does not respond");
});
