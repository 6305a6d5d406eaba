// Starts Chromium, and opens and operates pages.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { writeFileSync } from "node:fs";
import { after, afterEach } from "node:test";
import { chromium } from "playwright-core";
import { admin } from "./installation.mjs";

export const MARKUP = "<img src=x onerror=alert(1)>";

export const browser = await chromium.launch({ executablePath: process.env.CHROMIUM, args: ["--disable-gpu"] });
const errors = [];

after(() => browser.close());
afterEach(async () => {
  await Promise.all(browser.contexts().map((context) => context.close()));
  assert.deepEqual(errors.splice(0), []);
});

/** Opens a node's page. Script errors, policy violations and requests to other origins fail the test. */
export async function open(node, options) {
  const page = await browser.newPage({ viewport: { width: 1200, height: 900 }, ...options });
  page.setDefaultTimeout(90_000);
  page.on("pageerror", (error) => errors.push(error.stack));
  page.on("dialog", (dialog) => errors.push(`a script has run: ${dialog.message()}`));
  page.on("console", (message) => message.text().includes("Content Security Policy") && errors.push(message.text()));
  page.on("request", (request) => request.isNavigationRequest() || request.url().replace(/^blob:/, "").startsWith(`${admin(node)}/`) || errors.push(request.url()));
  for (const deadline = Date.now() + 60_000; !(await fetch(admin(node)).catch(() => false));) {
    assert(Date.now() < deadline, `${node} has not started`);
    await page.waitForTimeout(200);
  }
  await page.goto(admin(node));
  return page;
}

export const press = (scope, name) => scope.getByRole("button", { name }).or(scope.getByRole("link", { name })).click();
export const fitsWidth = (page) => page.evaluate(() => document.documentElement.scrollWidth <= document.documentElement.clientWidth);

export async function see(page, selector, hasText) {
  await page.locator(selector, { hasText }).first().waitFor().catch(async () =>
    assert.fail(`${selector} does not show ${hasText}:\n${await page.innerText("body")}`));
}

export async function enter(page, label, text) {
  await page.getByLabel(label).and(page.locator(":focus")).waitFor();
  await page.keyboard.press("ControlOrMeta+A");
  await page.keyboard.insertText(text);
  await page.keyboard.press("Enter");
}

/** Writes an image for the docs: of one element, or of the page down to the element `until`. */
export async function screenshot(target, name, until) {
  if (!process.env.SCREENSHOTS) return;
  const bottom = until && await target.locator(until).first().evaluate((element) => element.getBoundingClientRect().bottom + scrollY);
  const input = await target.screenshot(until && { fullPage: true, clip: { x: 0, y: 0, width: target.viewportSize().width, height: bottom + 9 } });
  writeFileSync(`${process.env.SCREENSHOTS}/status-${name}.png`, execFileSync("pngquant", ["--nofs", "128", "-"], { input }));
}

/** Checks that the page fits both widths. With REVIEW_SCREENSHOTS, also stores an image of each in that directory. */
export async function checkLayout(page, name) {
  const size = page.viewportSize();
  for (const width of [360, 1200]) {
    await page.setViewportSize({ ...size, width });
    assert(await fitsWidth(page), `${name} is wider than ${width}`);
    if (process.env.REVIEW_SCREENSHOTS) await page.screenshot({ path: `${process.env.REVIEW_SCREENSHOTS}/${name}-${width}.png`, fullPage: true });
  }
  await page.setViewportSize(size);
}
