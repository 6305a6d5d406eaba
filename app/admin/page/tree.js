// Shows the folders and keys of one protocol beside each view. It uses the functions of keys.js.
"use strict";

/** The tree opens at most this many folders on the way to a key, because each costs a request. */
const REVEALED_LEVELS_MAX = 16;

/** `folders` has the lines of each loaded prefix, or its error. `expanded` has the prefixes that are open. */
let tree = null;

/** The tree sends one request at a time, because a node serves only a few at once. */
let treeRequests = Promise.resolve();

/** Makes the next view load the open folders again. */
function forgetTree() {
  tree?.folders.clear();
}

/** Opens the folders on the way to the current view, and loads those that are missing. */
function updateTree() {
  if ($("data").hidden) return;
  const { names, key } = view;
  if (tree?.names !== names) tree = { names, folders: new Map(), expanded: new Set() };
  $("browser").hidden = names === SERVICES;
  if (names === SERVICES) return;
  const slashes = [...key.matchAll(/\//g)].slice(0, REVEALED_LEVELS_MAX);
  slashes.forEach(({ index }) => tree.expanded.add(key.slice(0, index + 1)));
  loadTree();
}

function loadTree() {
  const wanted = tree;
  drawTree();
  treeRequests = treeRequests.then(() => loadFolder(wanted, rootOf(wanted.names)));
}

async function loadFolder(wanted, prefix) {
  if (wanted !== tree) return;
  const { names, folders, expanded } = wanted;
  let lines = folders.get(prefix);
  if (!lines) {
    lines = await listFolder(names, prefix).catch((error) => ({ key: [], error }));
    folders.set(prefix, lines);
    if (wanted === tree) drawTree();
  }
  for (const { key, value } of lines.key) {
    if (!value && expanded.has(key)) await loadFolder(wanted, key);
  }
}

/** Returns the lines of a folder. At the top, its entries have their titles, and include the empty folders that have one. */
async function listFolder(names, prefix) {
  const fields = viewOf(names, "list", prefix);
  const lines = await sendKeys(fields);
  if (prefix !== rootOf(names) || !protocols.get(names)?.has_titles) return lines;
  for (const { key, title } of (await sendKeys({ ...fields, command: "titles" })).title) {
    const entry = lines.key.find((listed) => listed.key === key);
    if (entry) entry.title = title;
    else if (!lines.last.more) lines.key.push({ key, title, count: 0 });
  }
  lines.key.sort((a, b) => (a.key < b.key ? -1 : 1));
  return lines;
}

function drawTree() {
  fill($("tree"), folderItems(rootOf(tree.names)));
}

function folderItems(prefix) {
  const lines = tree.folders.get(prefix);
  if (!lines) return h("li.muted", "Loading…");
  if (lines.error) return h("li.muted", describeFailure(lines.error));
  const entries = lines.key.filter(({ key }) => key !== prefix);
  return [
    ...entries.map((entry) => treeItem(prefix, entry)),
    lines.last.more && h("li", h("a.muted", { href: fragment("list", prefix, tree.names) }, "More…")),
  ];
}

function treeItem(prefix, { key, value, count, at_least, title }) {
  const anchor = h("a", { href: fragment(value ? "key" : "list", key, tree.names) }, key.slice(prefix.length));
  if (key === view?.key) anchor.setAttribute("aria-current", "page");
  if (value) return h("li", h("div", anchor));
  const isOpen = tree.expanded.has(key);
  const toggle = h("button", { type: "button", "data-action": "toggle", value: key, "aria-label": "Folder", "aria-expanded": isOpen });
  return h("li", h("div", toggle, anchor, title && h("span.muted", title), h("small.muted", at_least ? `${count}+` : count)), isOpen && h("ul", folderItems(key)));
}

ACTIONS.toggle = (prefix) => {
  if (!tree.expanded.delete(prefix)) tree.expanded.add(prefix);
  tree.folders.delete(prefix);
  loadTree();
};
