// Exports the keys under a prefix to a file, and imports a file after a review. It uses the functions of keys.js.
//
// A protocol supplies its format as a module with two functions, which can use the libraries in vendor/:
//
//   write(entries, prefix) returns { bytes, skipped }
//   read(bytes, prefix) returns { entries, skipped }
//
// An entry is { name, bytes, attribute, descriptions }. A null attribute or an absent description keeps the current one.
// `skipped` has { name, reason }.
"use strict";

/** The node gives a developer fewer. */
const EXPORTED_KEYS_MAX = 10_000;

/** Each imported key costs a request. */
const IMPORTED_KEYS_MAX = 1000;
const FILE_BYTES_MAX = 64 << 20;

/** An import stops after this many errors, because the others probably have the same cause. */
const FAILURES_MAX = 20;

/** How long the browser has to store an exported file. */
const DOWNLOAD_MS = 60_000;

const nameOf = (key) => new TextDecoder("utf-8", { ignoreBOM: true }).decode(contentToBytes({ text: key, escaped: true }));
const withKeys = (skipped) => skipped.map(({ name, reason }) => ({ key: escapeName(name), reason }));

/** Runs an export or an import for the prefix in the form, and shows its error. */
async function transfer(work) {
  selectView(viewOf(view.names, "list", $("key-prefix").value));
  const asked = view;
  $("key-content").replaceChildren();
  showKeysOutcome("notice", "Working…");
  try {
    const format = await import(new URL(`page/formats/${asked.names}.js`, location.href).href);
    await work(format, asked);
  } catch (error) {
    if (view === asked) showKeysOutcome("critical", describeFailure(error));
  }
}

/** Returns all keys under a prefix. A part of them would pass for a complete file, so it throws if there are too many. */
async function loadEntries(names, prefix) {
  const { entry, last } = await sendKeys({ names, key: prefix, prefix: true, values: true, command: "export", limit: EXPORTED_KEYS_MAX });
  if (last.more) throw new Error(`More than ${entry.length} keys start with "${prefix}". Use a longer prefix, or a smaller file.`);
  return entry;
}

async function exportKeys(format, asked) {
  const { names, key: prefix } = asked;
  const all = await loadEntries(names, prefix);
  if (view !== asked) return;
  const entries = all.filter(({ content }) => content)
    .map(({ key, content, attribute, descriptions }) => ({ name: nameOf(key), bytes: contentToBytes(content), attribute, descriptions }));
  const tooLarge = all.filter(({ content }) => !content).map(({ key }) => ({ key, reason: "it is too large for this page; use a client" }));
  const file = format.write(entries, nameOf(prefix));
  const skipped = [...tooLarge, ...withKeys(file.skipped)];
  const href = URL.createObjectURL(new Blob([file.bytes]));
  const download = `${[names, ...prefix.match(/[\w-]+/g) ?? []].join("-")}.${protocols.get(names).file_format.extension}`;
  h("a", { href, download }).click();
  setTimeout(() => URL.revokeObjectURL(href), DOWNLOAD_MS);
  showKeysOutcome(skipped.length > 0 ? "warning" : "ok", `Exported ${all.length - skipped.length} keys to ${download}, skipped ${skipped.length}.`);
  showContent(viewLink("list", prefix, "Show the keys"), listSkipped(skipped));
}

function commonFolder(keys) {
  let folder = parentOf(keys[0]);
  while (!keys.every((key) => key.startsWith(folder))) folder = parentOf(folder);
  return folder;
}

/** Compares a file with the current keys, and offers to write those that differ. */
async function planImport(format, asked, file) {
  if (file.size > FILE_BYTES_MAX) throw new Error(`The file is larger than ${FILE_BYTES_MAX >> 20} MiB. Split it.`);
  const { entries, skipped } = format.read(new Uint8Array(await file.arrayBuffer()), nameOf(asked.key));
  if (entries.length === 0) throw new Error("The file has no keys.");
  if (entries.length > IMPORTED_KEYS_MAX) throw new Error(`The file has more than ${IMPORTED_KEYS_MAX} keys. Split it.`);
  const folder = commonFolder(entries.map(({ name }) => escapeName(name)));
  const current = new Map((await loadEntries(asked.names, folder)).map((entry) => [nameOf(entry.key), entry]));
  if (view !== asked) return;
  const writes = entries
    .map(({ name, bytes, attribute, descriptions }) => ({ key: escapeName(name), content: bytesToContent(bytes), attribute, descriptions, before: current.get(name) }))
    .filter(changesSomething);
  const creations = writes.filter(({ before }) => !before);
  const replaced = writes.length - creations.length;
  const invalid = writes.map(importProblem).filter(Boolean);
  showKeysOutcome("ok", "");
  showContent(h("h3", "Import ", h("code", file.name)),
    h("div.row", h("strong", `${creations.length} to create, ${replaced} to replace, ${entries.length - writes.length} equal.`),
      writes.length > 0 && confirmButton("Import all", () => applyImport(writes, folder)),
      creations.length > 0 && replaced > 0 && confirmButton("Import only new keys", () => applyImport(creations, folder), "")),
    invalid.length > 0 && table(["Invalid syntax", "Problem"], invalid),
    listSkipped(withKeys(skipped)),
    h("ol.changes", writes.map(importItem)));
}

/**
 * Returns the names of the descriptions that differ from those of an existing key.
 * @param {{ descriptions: Record<string, string> }} before
 * @param {Record<string, string>} [descriptions]
 * @returns {string[]}
 */
function changedDescriptions(before, descriptions = {}) {
  return Object.keys(descriptions).filter((field) => descriptions[field] !== before.descriptions[field]);
}

function changesSomething({ before, content, attribute, descriptions }) {
  if (!before?.content || (attribute != null && attribute !== before.attribute)) return true;
  if (changedDescriptions(before, descriptions).length > 0) return true;
  // Equal bytes can be escaped in different ways.
  const stored = bytesToContent(contentToBytes(before.content));
  return stored.text !== content.text || stored.escaped !== content.escaped;
}

/** Returns the row for a value with a syntax error. */
function importProblem({ key, content, attribute }) {
  const opened = openContent(content);
  const problem = checkContent(guessContentSyntax(key, attribute ?? "", opened), opened);
  return problem && [h("code", key), h("div.status.critical", problem.line && `line ${problem.line}: `, problem.message)];
}

/** Only the first differences are shown at once, because each takes time. */
function importItem({ key, content, attribute, descriptions, before }, index) {
  const details = () => [
    before && attribute != null && attribute !== before.attribute && h("p.muted", `Its type or flags change from ${before.attribute} to ${attribute}.`),
    ...(before ? changedDescriptions(before, descriptions) : []).map((field) => h("p.muted", `Its ${field} changes to "${descriptions[field]}".`)),
    before && !before.content && h("p.status.warning", "Its current value is too large to compare."),
    difference(textOf(before), content.text),
  ];
  const show = link("Show the difference", () => show.replaceWith(h("div", details())));
  return h("li", h("div.row", h("span", before ? "replace " : "create ", h("code", key))), index < PAGE_ROWS_WITH_VALUES ? details() : show);
}

/** Writes each key, unless it has changed since the review. */
async function applyImport(writes, folder) {
  const { names } = view;
  const failed = [];
  let written = 0;
  for (const { key, content, attribute, descriptions, before } of writes) {
    if (failed.length >= FAILURES_MAX) break;
    showKeysOutcome("notice", `${written + failed.length} of ${writes.length} keys…`);
    try {
      const { skipped } = await sendKeys({ names, key, command: { write: { version: before?.version ?? null, content, attribute, descriptions } } });
      failed.push(...skipped);
      if (skipped.length === 0) written++;
    } catch (error) {
      failed.push({ key, reason: describeFailure(error) });
    }
  }
  forgetTree();
  updateTree();
  const untried = writes.length - written - failed.length;
  showKeysOutcome(failed.length > 0 ? "warning" : "ok",
    `Imported ${written} keys, skipped ${failed.length}.${untried > 0 ? ` The other ${untried} were not tried.` : ""}`);
  showContent(viewLink("list", folder, "Show the keys"), listSkipped(failed));
}

$("key-export").onclick = () => transfer(exportKeys);
$("key-import").onclick = () => $("key-file").click();
$("key-file").onchange = () => {
  const [file] = $("key-file").files;
  // Otherwise the browser would not report the same file a second time.
  $("key-file").value = "";
  if (file) transfer((format, asked) => planImport(format, asked, file));
};
