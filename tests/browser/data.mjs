// Operates the data page.

import assert from "node:assert/strict";
import { buffer } from "node:stream/consumers";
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

/** Submits a developer's login. Only an etcd user has a `user`. */
export async function logIn(page, kind, secret, user) {
  await page.getByLabel("Kind of login").selectOption({ label: kind });
  if (user) await page.getByLabel("User name").fill(user);
  await page.locator("#token").fill(secret);
  await page.keyboard.press("Enter");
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

export async function exportPrefix(page, prefix) {
  await page.getByLabel("Prefix").fill(prefix);
  const [download] = await Promise.all([page.waitForEvent("download"), act(page, "Export")]);
  return { name: download.suggestedFilename(), mimeType: "application/octet-stream", buffer: await buffer(await download.createReadStream()) };
}

export async function importFile(page, prefix, file) {
  await page.getByLabel("Prefix").fill(prefix);
  const [chooser] = await Promise.all([page.waitForEvent("filechooser"), act(page, "Import…")]);
  await chooser.setFiles(file);
}

export async function assertDisabled(page, name) {
  assert(await page.locator("#keys").getByRole("button", { name }).isDisabled(), `${name} can be pressed`);
}

/**
 * Checks what a developer can do who may write `own`, may only read `shared`, and has no right to `foreign`.
 * Each is a folder with the key `app` in it, whose value is the folder's name. `root` has the folders that lead to them.
 */
export async function checkDeveloper(page, client, names, root = []) {
  const keyOf = (folder) => `${root.join("")}${folder}/app`;
  await descend(page, ...root, "own/", "app");
  assert.doesNotMatch(await page.innerText("#tree"), /foreign/);
  assert(await page.locator("#key-owners").isHidden());
  assert(await page.locator("#etcd-login").isHidden());
  await act(page, "Edit");
  await review(page, "mine");
  await act(page, "Save");
  await see(page, "#keys-outcome.ok", "Saved");
  assert.equal(await client.get(keyOf("own")), "mine");
  await act(page, "Its history");
  await act(page, "Roll back to this");
  await act(page, "Make these changes");
  await see(page, "#keys-outcome.ok", "Changed 1");
  assert.equal(await client.get(keyOf("own")), "own");

  assert.deepEqual(await search(page, "app"), [keyOf("own"), keyOf("shared")]);
  await act(page, keyOf("shared"));
  await see(page, "#key-content", "no permission to write");
  await assertDisabled(page, "Edit");
  assert.equal(await page.getByRole("button", { name: "Delete" }).count(), 0);
  await page.goto(new URL(`#${names}/key/${keyOf("foreign")}`, page.url()).href);
  await see(page, "#keys-outcome.critical", "permission denied");
  assert.equal(await page.innerText("#key-content"), "");

  await press(page, "Log out");
  await page.locator("#sign-in").waitFor();
  assert.equal(await page.evaluate(() => sessionStorage.length), 0);
}
