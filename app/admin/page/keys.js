// The views of the data page: keys, search and leases. All of them use POST /keys, or its twin for developers.
//
// Clients choose the keys and values. The node escapes them, and they enter the page only as text nodes.
"use strict";

const PAGE_ROWS = 200;

/** A view with values has fewer rows, because each can hold two large values and their comparison. */
const PAGE_ROWS_WITH_VALUES = 50;

const PREVIEW_CHARACTERS = 2000;

/** The lines that can come before the last one of a response. */
const LINE_KINDS = ["key", "change", "skipped", "note", "current", "entry", "title", "listener", "owner", "lock", "service", "query", "instance", "answer", "earlier", "datacenter"];

const ETCD = "etcd";
const SERVICES = "services";

/**
 * What is shown. It has the fields of a request.
 * @type {any}
 */
let view = null;

/** How to present the names of each protocol that the node serves, and those of the catalog. */
const protocols = new Map();

/** A command can be a string, which has a method of this name. */
const isSearch = ({ command }) => Object.hasOwn(command, "search");

const rootOf = (names) => protocols.get(names)?.root ?? "";

// Requests

/** Sends a request, and returns its lines by kind. `last` is the line that ends it. */
async function sendKeys(fields, onProgress) {
  const body = JSON.stringify({ limit: fields.values ? PAGE_ROWS_WITH_VALUES : PAGE_ROWS, exact: fields.command !== "get", interface: "page", ...fields, ...loginFields() });
  const lines = Object.fromEntries(LINE_KINDS.map((kind) => [kind, []]));
  try {
    for await (const line of jsonLines(await request(keysPath(), { method: "POST", body }))) {
      if (line.line === "failed") throw Object.assign(new Error(line.why), { needsLogin: line.needs_login });
      if (line.line === "progress") onProgress?.(line);
      else if (line.line in lines) lines[line.line].push(line);
      else lines.last = line;
    }
  } catch (error) {
    // A developer's token need not work for another protocol.
    const isOwnLogin = developer && [developer.names, developer.names !== ETCD && SERVICES].includes(fields.names);
    if (error.status === 401 || (error.needsLogin && isOwnLogin)) endLogin();
    $("etcd-login").open ||= Boolean(error.needsLogin);
    throw error;
  }
  if (!lines.last) throw lostConnection();
  if (fields.names === view?.names) fill($("datacenter"), lines.datacenter.map(({ name }) => `Datacenter ${name}`));
  return lines;
}

/**
 * Sends a request for `view`, and shows its outcome. Returns nothing if it failed or another view is open by then.
 * @param {object} extra
 * @param {string} [ifLost] What to do if there is no response.
 */
async function askKeys(extra = {}, ifLost) {
  const asked = view;
  showKeysOutcome("notice", "Working…");
  try {
    const lines = await sendKeys({ ...view, ...extra }, ({ done, total }) => {
      if (view === asked) showKeysOutcome("notice", `${done} of ${total} keys…`);
    });
    if (view !== asked) return;
    showKeysOutcome("ok", "");
    return lines;
  } catch (error) {
    if (view === asked) showKeysOutcome("critical", describeFailure(error, ifLost));
  }
}

const describeFailure = (error, ifLost = "Retry, or open the page of another node.") => (error.isLost ? `${error.message}. ${ifLost}` : error.message);

// Elements

function showKeysOutcome(level, text) {
  $("keys-outcome").className = text && `status colored ${level}`;
  fill($("keys-outcome"), text);
}

function showContent(title, ...content) {
  $("key-content").replaceChildren(h("div", h("div.row", title), h("div.scroll", ...content)));
}

function link(label, onclick, kind = "") {
  return Object.assign(h(`button${kind}`, { type: "button" }, label), { onclick });
}

/** Returns the button that starts a write. */
function confirmButton(label, write, kind = ".primary") {
  return link(label, async ({ detail }) => {
    // The second half of a double click must not confirm a difference that has only just appeared.
    if (detail > 1) return;
    // Nothing can cancel a write that has been sent, and another view would hide its outcome.
    const controls = ["sections", "browser", "key-form", "key-content"].map($);
    controls.forEach((element) => (element.inert = true));
    try {
      await write();
    } finally {
      controls.forEach((element) => (element.inert = false));
    }
  }, kind);
}

const describeValue = ({ size, label }) => [`${size} bytes`, label].filter(Boolean).join(", ");

/** Shows the size of a value, and its start or else the first line that contains `wanted`. */
function valueCell(value, wanted) {
  let text = textOf(value);
  if (text != null && wanted) text = text.split("\n").find((line) => line.toLowerCase().includes(wanted.toLowerCase()));
  const preview = text?.length > PREVIEW_CHARACTERS ? `${text.slice(0, PREVIEW_CHARACTERS)}…` : text;
  return [h("small.muted", describeValue(value)), preview != null && h("pre", preview)];
}

const describeAuthor = ({ user, address, region, protocol }) => [user, address, region, protocol].filter(Boolean).join(" · ");

/** Shows the first `count` of the items, and a button that adds as many again. */
function growingList(items, count, render, start = 0) {
  const left = items.length - start - count;
  const button = left > 0 && link(`Show more (${left} left)`, () => button.replaceWith(growingList(items, count, render, start + count)));
  return h("div", render(items.slice(start, start + count)), button);
}

const listSkipped = (skipped) => skipped.length > 0 && growingList(skipped, PAGE_ROWS, (rows) => table(["Skipped", "Why"], rows.map(({ key, reason }) => [h("code", key), reason])));
const more = ({ last }) => last.more && h("p.muted", "There are more. Enter a longer prefix to see them.");

// Addresses

/** The views that have a URL. None of them writes or shows a value, because anyone can send a person a link. */
const VIEWS = new Map([
  ["list", { prefix: true, command: { list: { after: "" } } }],
  ["key", { prefix: false, command: "get" }],
  ["history", { prefix: false, command: { history: {} } }],
  ["changes", { prefix: true, command: { history: {} } }],
  ["owners", { prefix: true, command: "owners" }],
  ["listeners", { prefix: false, command: "listeners" }],
  ["catalog", { prefix: true, command: { catalog: "summary" } }],
  ["service", { prefix: false, command: { catalog: "service" } }],
  ["query", { prefix: true, command: { catalog: "query" } }],
]);

/** Returns the fields of a view, or nothing for an unknown kind. The URL of a search has its text in place of a key. */
function viewOf(names, kind, key) {
  if (kind === "search") return { names, key: rootOf(names), prefix: true, command: { search: { text: key } } };
  return VIEWS.has(kind) ? { names, key, ...VIEWS.get(kind) } : null;
}

const fragment = (kind, key, names = view.names) => `#${names}/${kind}/${encodeURIComponent(key.toWellFormed()).replaceAll("%2F", "/")}`;
const viewLink = (kind, key, label = h("code", key)) => h("a", { href: fragment(kind, key) }, label);
const listKind = (names) => (names === SERVICES ? "catalog" : "list");
const parentOf = (key) => key.slice(0, key.slice(0, -1).lastIndexOf("/") + 1);

function openView(kind, key, extra = {}) {
  // Unlike a URL, the state of an entry cannot come from someone else, so it may ask for values.
  history.pushState(kind === "key" ? null : extra, "", fragment(kind, key));
  return showKeys({ ...viewOf(view.names, kind, key), ...extra });
}

/** Shows the view in the URL, or else the top of the first section. */
function followUrl() {
  if ($("data").hidden) return;
  const [, names, kind, encoded = ""] = location.hash.match(/^#(\w+)\/(\w+)\/(.*)$/) ?? [];
  // Unlike decodeURIComponent, this accepts a stray percent sign.
  const key = new URLSearchParams(`key=${encoded.replace(/[+&]/g, encodeURIComponent)}`).get("key");
  const [first] = sections();
  showKeys({ ...(viewOf(names, kind, key) ?? viewOf(first, listKind(first), rootOf(first))), ...history.state });
}

// Views

/** Sets `view`, and everything around the content. */
function selectView(next) {
  if (next.names !== view?.names) fill($("datacenter"));
  view = { values: false, ...next };
  const { names, key, command, values } = view;
  if (isSearch(view)) [$("search-text").value, $("search-values").checked] = [command.search.text, values];
  document.title = `${key || protocols.get(names)?.label || "Data"} · Meridian`;
  fill($("sections"), sections().map((section) => h("a",
    { href: fragment(listKind(section), rootOf(section), section), "aria-current": section === names }, protocols.get(section).label)));
  $("key-prefix").value = key;
  $("key-new").hidden = names === SERVICES;
  $("key-export").hidden = $("key-import").hidden = !protocols.get(names)?.file_format;
  $("key-history").hidden = names === SERVICES && developer != null;
  $("key-owners").hidden = names === SERVICES || developer != null;
  updateTree();
}

/** Opens a view. Values are hidden unless `next` asks for them. */
async function showKeys(next) {
  selectView(next);
  $("key-content").replaceChildren();
  const asked = view;
  const lines = await askKeys();
  // Another option or another point in time may succeed.
  if (!lines && view === asked && view.command.undo) showContent(null, undoOptions([$("keys-outcome").textContent]));
  if (!lines && view === asked && (view.command.undo?.to || view.command.history?.until)) $("key-content").prepend(pointForm());
  if (!lines) return;
  const { key, prefix, values, command } = view;
  const kind = command.catalog ?? (typeof command === "string" ? command : Object.keys(command)[0]);
  const hasValues = ["list", "get", "history"].includes(kind);
  const render = {
    list: listing,
    search: searchResults,
    get: keyDetails,
    history: changes,
    undo: undoPlan,
    owners,
    listeners,
    summary: catalogSummary,
    service: serviceInstances,
    query: queryAnswers,
  }[kind];
  const [title, ...content] = render(lines);
  const subject = command.search?.text ?? key + (prefix && kind !== "query" ? "*" : "");
  const toggle = link(`${values ? "Hide" : "Show"} ${kind === "history" ? "differences" : "values"}`, () => showKeys({ ...view, values: !values }));
  showContent([h("h3", title, h("code", subject)), hasValues && toggle],
    draftReminder(), ...content, lines.note.map((note) => h("p.muted", note.text)));
}

function listing({ key: entries, last }) {
  const rows = entries.map(({ key, count, at_least, value }) => [viewLink(value ? "key" : "list", key), value ? valueCell(value) : h("small.muted", `${count}${at_least ? "+" : ""} below`)]);
  const nextPage = () => openView("list", view.key, { values: view.values, command: { list: { after: entries.at(-1).key } } });
  return ["Keys ",
    rows.length ? table(["Name", "Value"], rows) : h("p", "There are none. The history shows deleted ones."),
    h("div.row", view.key !== rootOf(view.names) && viewLink("list", parentOf(view.key), "Up"), last.more && link("Next page", nextPage))];
}

function searchResults({ key: entries, last }) {
  const { text } = view.command.search;
  const rows = entries.map(({ key, value }) => [viewLink("key", key), valueCell(value, text)]);
  const nextPage = () => openView("search", text, { values: view.values, command: { search: { text, after: entries.at(-1).key } } });
  return ["Search for ",
    rows.length ? table(["Name", "Value"], rows) : h("p", view.values ? "No name and no value contains this text." : "No name contains this text."),
    h("div.row", last.more && link("Next page", nextPage), !rows.length && !view.values && link("Search the values", () => openView("search", text, { values: true })))];
}

function owners(lines) {
  const holderCell = ({ key, owner, author }) => h("div", viewLink("key", key, owner), h("div.muted", describeAuthor(author ?? {})));
  const locks = lines.lock.map(({ name, holders, count, waiting }) => [h("code", name),
    [count === 0 && "nobody", ...holders.map(holderCell), count > holders.length && h("small.muted", `and ${count - holders.length} more`)],
    holders.map(({ time }) => time && h("div", date(Date.parse(time) / 1000))), waiting ?? "unknown"]);
  const leases = lines.owner.map(({ owner, ttl, keys, count }) => [owner, ttl && `${ttl[0]} of ${ttl[1]} s`,
    [keys.map((key) => h("div", viewLink("key", key))), count > keys.length && h("small.muted", `and ${count - keys.length} more`)]]);
  return ["Leases and locks in ", more(lines), locks.length > 0 && table(["Lock, semaphore or election", "Held by", "Requested", protocols.get(view.names)?.has_shared_locks ? "Waiting or sharing it" : "Waiting"], locks),
    leases.length ? table(["Lease or session", "Time left", "Keys"], leases) : h("p", "No key here has a lease or a session.")];
}

function listeners({ listener, last }) {
  const rows = listener.map(({ peer, details }) => [details, peer]);
  return ["Listeners of ",
    rows.length ? table(["The client calls itself", "It connects from"], rows) : h("p", "No client listens."),
    last.more && h("p.muted", "There are more."),
    h("p.muted", "These are the clients of this node. Each other gateway lists its own."),
    h("div.row", viewLink("key", view.key, "Show the key"))];
}

$("key-form").onsubmit = (event) => {
  event.preventDefault();
  forgetTree();
  openView(listKind(view.names), $("key-prefix").value);
};
$("search-form").onsubmit = (event) => {
  event.preventDefault();
  openView("search", $("search-text").value, { values: $("search-values").checked });
};
$("key-history").onclick = () => openView("changes", view.names === SERVICES ? "" : $("key-prefix").value);
$("key-owners").onclick = () => openView("owners", $("key-prefix").value);
$("key-new").onclick = () => {
  const typed = $("key-prefix").value;
  createKey(typed === view.key && !view.prefix ? parentOf(typed) : typed);
};
// A link to the current URL causes no event, although a plan or an editor may have replaced its view.
$("data").onclick = ({ target }) => {
  if (target.closest("a")?.hash !== location.hash) return;
  history.replaceState(null, "");
  followUrl();
};
addEventListener("popstate", followUrl);
