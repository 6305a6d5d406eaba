// @ts-check
// Compares a file with the current keys, and writes it after a review. It uses the functions of keys.js and transfer.js.
"use strict";

/**
 * @typedef {{ text: string, escaped: boolean }} Content
 * @typedef {Record<string, string>} Descriptions
 * @typedef {{ name: string, bytes: Uint8Array, attribute: ?string, descriptions?: Descriptions }} FileEntry
 * @typedef {{ read: (bytes: Uint8Array, prefix: string, bytesMax: number) => { entries: FileEntry[], skipped: { name: string, reason: string }[] } }} FileFormat
 * @typedef {{ key: string, version: string, content: ?Content, attribute: string, descriptions: Descriptions }} StoredEntry
 * @typedef {{ key: string, content: Content, attribute: ?string, descriptions?: Descriptions, before?: StoredEntry }} PlannedWrite
 */

/** The node's limits for the keys of one request, for its size with room for its other fields, and for one value. */
const BATCH_KEYS_MAX = 1000;
const BATCH_BYTES_MAX = 1536 << 10;
const VALUE_BYTES_MAX = 256 << 10;

/**
 * Splits items into the parts that fit into one request.
 * @template Item
 * @param {Item[]} items
 * @returns {Generator<Item[]>}
 */
function* batchesOf(items) {
  const encoder = new TextEncoder();
  /** @type {Item[]} */
  let batch = [];
  let total = 0;
  for (const item of items) {
    const size = encoder.encode(JSON.stringify(item)).length;
    if (batch.length === BATCH_KEYS_MAX || (batch.length > 0 && total + size > BATCH_BYTES_MAX)) {
      yield batch;
      [batch, total] = [[], 0];
    }
    batch.push(item);
    total += size;
  }
  if (batch.length > 0) yield batch;
}

/**
 * Returns the deepest folder that has all of the keys. A folder's own key is in it.
 * @param {string[]} keys
 * @returns {string}
 */
function commonFolder(keys) {
  let folder = keys[0].slice(0, keys[0].lastIndexOf("/") + 1);
  for (const key of keys) while (!key.startsWith(folder)) folder = parentOf(folder);
  return folder;
}

/**
 * Returns the entries of a file that the node can take, by their keys, and the others. A later entry replaces an earlier one.
 * @param {FileFormat} format
 * @param {File} file
 * @param {string} prefix
 * @returns {Promise<{ entries: Map<string, FileEntry>, skipped: Skipped[] }>}
 */
async function readFile(format, file, prefix) {
  if (file.size > FILE_BYTES_MAX) throw new Error(`The file is larger than ${FILE_BYTES_MAX >> 20} MiB. Split it.`);
  const read = format.read(new Uint8Array(await file.arrayBuffer()), nameOf(prefix), FILE_BYTES_MAX);
  const skipped = withKeys(read.skipped);
  const entries = new Map();
  for (const entry of read.entries) {
    const key = escapeName(entry.name.toWellFormed());
    if (!key) skipped.push({ key, reason: "its name is empty" });
    else if (entry.bytes.length > VALUE_BYTES_MAX) skipped.push({ key, reason: "it is too large for this page; use a client" });
    else {
      if (entries.has(key)) skipped.push({ key, reason: "a later entry has the same name, and takes its place" });
      entries.set(key, entry);
    }
  }
  return { entries, skipped };
}

/**
 * Compares a file with the current keys, and offers to write those that differ.
 * @param {FileFormat} format
 * @param {{ names: string, key: string }} asked
 * @param {File} file
 * @returns {Promise<void>}
 */
async function planImport(format, asked, file) {
  const { entries, skipped } = await readFile(format, file, asked.key);
  if (view !== asked) return;
  if (entries.size === 0) {
    showContent(null, listSkipped(skipped));
    throw new Error("The file has no keys to import.");
  }
  const folder = commonFolder([...entries.keys()]);
  /** @type {PlannedWrite[]} */
  const writes = [];
  let compared = 0;
  let equal = 0;
  for (const batch of batchesOf([...entries.keys()])) {
    const { entry, skipped: unwritable } = await sendKeys({ names: asked.names, key: folder, prefix: true, values: true, command: { read: batch } });
    if (view !== asked) return;
    /** @type {Map<string, StoredEntry>} */
    const current = new Map(entry.map((/** @type {StoredEntry} */ stored) => [nameOf(stored.key), stored]));
    /** @type {Map<string, Skipped>} */
    const refusals = new Map(unwritable.map((/** @type {Skipped} */ refusal) => [nameOf(refusal.key), refusal]));
    for (const key of batch) {
      const { name, bytes, attribute, descriptions } = /** @type {FileEntry} */ (entries.get(key));
      const write = { key, content: bytesToContent(bytes), attribute, descriptions, before: current.get(name) };
      const refusal = refusals.get(name);
      if (!changesSomething(write)) equal++;
      else if (refusal) skipped.push(refusal);
      else writes.push(write);
    }
    compared += batch.length;
    showKeysOutcome("notice", `Compared ${compared} of ${entries.size} keys…`);
  }
  const creations = writes.filter(({ before }) => !before);
  const replaced = writes.length - creations.length;
  const invalid = writes.map((write) => ({ key: write.key, problem: importProblem(write) })).filter(({ problem }) => problem);
  showKeysOutcome("ok", "");
  showContent(h("h3", "Import ", h("code", file.name)),
    h("div.row", h("strong", `${creations.length} to create, ${replaced} to replace, ${equal} equal, ${skipped.length} skipped.`),
      writes.length > 0 && confirmButton("Import all", () => applyImport(writes, folder)),
      creations.length > 0 && replaced > 0 && confirmButton("Import only new keys", () => applyImport(creations, folder), "")),
    invalid.length > 0 && growingList(invalid, PAGE_ROWS, (/** @type {typeof invalid} */ rows) =>
      table(["Invalid syntax", "Problem"], rows.map(({ key, problem }) => [h("code", key), h("div.status.critical", problem)]))),
    listSkipped(skipped),
    growingList(writes, PAGE_ROWS_WITH_VALUES, (/** @type {PlannedWrite[]} */ page) => h("ol.changes", page.map(importItem))));
}

/**
 * Returns the descriptions that differ from those of an existing key.
 * @param {StoredEntry} before
 * @param {Descriptions} [descriptions]
 * @returns {[string, string][]}
 */
function changedDescriptions(before, descriptions = {}) {
  return Object.entries(descriptions).filter(([field, text]) => text !== before.descriptions[field]);
}

/**
 * @param {PlannedWrite} write
 * @returns {boolean}
 */
function changesSomething({ before, content, attribute, descriptions }) {
  if (!before?.content || (attribute != null && attribute !== before.attribute)) return true;
  if (changedDescriptions(before, descriptions).length > 0) return true;
  // Equal bytes can be escaped in different ways.
  const stored = bytesToContent(contentToBytes(before.content));
  return stored.text !== content.text || stored.escaped !== content.escaped;
}

/**
 * Describes the syntax error in a value, if it has one.
 * @param {PlannedWrite} write
 * @returns {string | undefined}
 */
function importProblem({ key, content, attribute }) {
  const opened = openContent(content);
  const problem = checkContent(guessContentSyntax(key, attribute ?? "", opened), opened);
  return problem && (problem.line ? `line ${problem.line}: ${problem.message}` : problem.message);
}

/**
 * @param {PlannedWrite} write
 * @returns {HTMLElement}
 */
function importItem({ key, content, attribute, descriptions, before }) {
  return h("li", h("div.row", h("span", before ? "replace " : "create ", h("code", key))),
    before && attribute != null && attribute !== before.attribute && h("p.muted", `Its type or flags change from ${before.attribute} to ${attribute}.`),
    before && changedDescriptions(before, descriptions).map(([field, text]) => h("p.muted", `Its ${field} changes to "${text}".`)),
    before && !before.content && h("p.status.warning", "Its current value is too large to compare."),
    difference(textOf(before), content.text));
}

/**
 * Writes each key, unless it has changed since the review.
 * @param {PlannedWrite[]} writes
 * @param {string} folder
 * @returns {Promise<void>}
 */
async function applyImport(writes, folder) {
  const { names } = view;
  const requests = writes.map(({ key, content, attribute, descriptions, before }) => [key, { version: before?.version ?? null, content, attribute, descriptions }]);
  /** @type {Skipped[]} */
  const skipped = [];
  let done = 0;
  let failure = "";
  try {
    for (const batch of batchesOf(requests)) {
      showKeysOutcome("notice", `${done} of ${writes.length} keys…`);
      skipped.push(...(await sendKeys({ names, key: folder, prefix: true, command: { import: batch } })).skipped);
      done += batch.length;
    }
  } catch (error) {
    failure = ` Then it stopped: ${/** @type {Error} */ (error).message}. Some more keys may have been written. Import the file again to see what is left.`;
  }
  forgetTree();
  updateTree();
  showKeysOutcome(failure ? "critical" : skipped.length > 0 ? "warning" : "ok", `Imported ${done - skipped.length} keys, skipped ${skipped.length}.${failure}`);
  showContent(viewLink("list", folder, "Show the keys"), listSkipped(skipped));
}

const fileInput = /** @type {HTMLInputElement} */ ($("key-file"));
$("key-import")?.addEventListener("click", () => fileInput.click());
fileInput.onchange = () => {
  const file = fileInput.files?.[0];
  // Otherwise the browser would not report the same file a second time.
  fileInput.value = "";
  if (file) transfer((/** @type {FileFormat} */ format, /** @type {{ names: string, key: string }} */ asked) => planImport(format, asked, file));
};
