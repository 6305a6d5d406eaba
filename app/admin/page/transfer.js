// Exports the keys under a prefix, or the result of a search, to a file. It uses the functions of keys.js.
//
// A protocol supplies its format as a module with two functions, which can use the libraries in vendor/:
//
//   write(entries, bytesMax) returns { bytes, skipped }
//   read(bytes, prefix, bytesMax) returns { entries, skipped }
//
// An entry is { name, bytes, attribute, descriptions }. A null attribute or an absent description keeps the current one.
// `skipped` has { name, reason }. `bytesMax` limits what a file unpacks to.
"use strict";

/** The keys of one request, which are all from one revision. The node gives a developer fewer. */
const EXPORT_PAGE_KEYS = 10_000;

/** A browser holds a file several times over. Exports have the limit too, so that each can be imported again. */
const FILE_BYTES_MAX = 256 << 20;

/** How long the browser has to store an exported file. */
const DOWNLOAD_MS = 60_000;

const nameOf = (key) => new TextDecoder("utf-8", { ignoreBOM: true }).decode(contentToBytes({ text: key, escaped: true }));
const withKeys = (skipped) => skipped.map(({ name, reason }) => ({ key: escapeName(name), reason }));

/** Runs an export or an import for the prefix in the form, or for the search that is shown. Shows its error. */
async function transfer(work) {
  const prefix = $("key-prefix").value;
  selectView(isSearch(view) && prefix === view.key ? view : viewOf(view.names, "list", prefix));
  const asked = view;
  $("key-content").replaceChildren();
  showKeysOutcome("notice", "Working…");
  try {
    const format = await import(new URL(`page/formats/${asked.names}.js`, location.href).href).catch(() => Promise.reject(lostConnection()));
    await work(format, asked);
  } catch (error) {
    if (view === asked) showKeysOutcome("critical", describeFailure(error));
  }
}

const exportTooLarge = () => new Error(`The file would be larger than ${FILE_BYTES_MAX >> 20} MiB. Export one smaller folder at a time.`);

/** Returns all keys of a view, or nothing if another view is open by then. */
async function loadEntries(asked) {
  const { names, key, values, command: { search } } = asked;
  const all = [];
  let characters = 0;
  for (let more = true; more;) {
    const command = { export: { after: all.at(-1)?.key ?? "", text: search?.text ?? "", in_values: values } };
    const { entry, last } = await sendKeys({ names, key, prefix: true, values: true, command, limit: EXPORT_PAGE_KEYS });
    if (view !== asked) return;
    for (const line of entry) {
      all.push(line);
      characters += line.content?.text.length ?? 0;
    }
    // An escaped byte has four characters.
    if (characters > 4 * FILE_BYTES_MAX) throw exportTooLarge();
    showKeysOutcome("notice", `${all.length} keys…`);
    more = last.more;
  }
  return all;
}

async function exportKeys(format, asked) {
  const { names, key: prefix, command: { search } } = asked;
  const all = await loadEntries(asked);
  if (!all) return;
  if (all.length === 0) throw new Error("There are no keys to export.");
  const entries = all.filter(({ content }) => content)
    .map(({ key, content, attribute, descriptions }) => ({ name: nameOf(key), bytes: contentToBytes(content), attribute, descriptions }));
  if (entries.reduce((sum, { bytes }) => sum + bytes.length, 0) > FILE_BYTES_MAX) throw exportTooLarge();
  const tooLarge = all.filter(({ content }) => !content).map(({ key }) => ({ key, reason: "it is too large for this page; use a client" }));
  const file = format.write(entries, FILE_BYTES_MAX);
  if (file.bytes.length > FILE_BYTES_MAX) throw exportTooLarge();
  const skipped = [...tooLarge, ...withKeys(file.skipped)];
  const show = search ? viewLink("search", search.text, "Search again") : viewLink("list", prefix, "Show the keys");
  showContent(show, listSkipped(skipped));
  if (skipped.length === all.length) throw new Error("None of these keys can be exported.");
  const href = URL.createObjectURL(new Blob([file.bytes]));
  const words = (search ? `search ${search.text}` : prefix).match(/[\w-]+/g) ?? [];
  const download = `${[names, ...words].join("-")}.${protocols.get(names).file_format.extension}`;
  h("a", { href, download }).click();
  setTimeout(() => URL.revokeObjectURL(href), DOWNLOAD_MS);
  showKeysOutcome(skipped.length > 0 ? "warning" : "ok", `Exported ${all.length - skipped.length} keys to ${download}, skipped ${skipped.length}.`);
}

$("key-export").onclick = () => transfer(exportKeys);
