// Operates the data page.

import assert from "node:assert/strict";
import { enter, open, press, see } from "./browser.mjs";
import { token } from "./installation.mjs";

/** Every step on this page is one request to a healthy node. */
const STEP_TIMEOUT_MS = 20_000;

/** Goes from the front page to the data page's login. */
export async function openLogin(node) {
  const page = await open(node);
  page.setDefaultTimeout(STEP_TIMEOUT_MS);
  await press(page.getByLabel("Pages"), "Data");
  await see(page, "#sign-in", "Log in");
  return page;
}

export async function openAsOperator(node, section) {
  const page = await openLogin(node);
  await enter(page, "Operator token", token);
  await press(page.locator("#sections"), section);
  await see(page, "#sections [aria-current=true]", section);
  return page;
}

/** Presses a button or a link beside the tree. */
export const act = (page, name) => press(page.locator("#keys"), name);

/** Follows links in the tree, down to a key. */
export async function descend(page, ...names) {
  for (const name of names) await page.locator("#tree").getByRole("link", { name, exact: true }).click();
  await see(page, "#key-content h3", new RegExp(`^Key .*${names.at(-1)}$`));
}

/** Searches, and returns the names that were found. */
export async function search(page, text) {
  await page.getByRole("searchbox").fill(text);
  await page.keyboard.press("Enter");
  await see(page, "#key-content h3", `Search for ${text}`);
  return page.locator("#key-content td:first-child").allTextContents();
}

/** A key's own view can have an editor too, which is read-only. */
const editor = (page) => page.locator("#key-content:has(#syntax-check) .CodeMirror");

export const editorText = (page) => editor(page).evaluate((element) => element.CodeMirror.getValue());

/** Replaces the text in the editor through the keyboard. */
export async function type(page, text) {
  await editor(page).click();
  await page.keyboard.press("ControlOrMeta+A");
  await page.keyboard.insertText(text);
  await page.waitForFunction((wanted) => document.querySelector(".CodeMirror").CodeMirror.getValue() === wanted, text);
}

export async function review(page, text) {
  await type(page, text);
  await act(page, "Review");
}

/** Returns the removed and the added lines of the differences that are shown, or with `part` the parts of those lines. */
export async function changedLines(page, part = "") {
  await page.locator("#keys .difference").first().waitFor();
  return Promise.all(["del", "ins"].map((tag) => page.locator(`#keys ${tag} ${part}`).allTextContents()));
}

export async function assertDisabled(page, name) {
  assert(await page.locator("#keys").getByRole("button", { name }).isDisabled(), `${name} can be pressed`);
}
