// Browses keys, leases and history, and undoes changes, through POST /keys. It uses the other scripts' functions.
//
// Clients choose the keys and values. The node escapes them, and they enter the page only as text nodes.
"use strict";

const PAGE_ROWS = 200;

/** What is shown, with `command` as in a request. */
let view = null;

/** How to present the names of each protocol other than etcd. */
const protocols = new Map();

async function loadProtocols() {
  for (const [name, presentation] of await get("names.json").catch(() => [])) {
    if (!protocols.has(name)) $("key-names").add(new Option(presentation.label, name));
    protocols.set(name, presentation);
  }
}

/** Sends a request for `view`. Returns its lines by kind, or nothing if it failed or another view is open by then. */
async function askKeys(extra = {}) {
  const [asked, user] = [view, $("etcd-user").value];
  const body = JSON.stringify({ ...view, ...extra, limit: PAGE_ROWS, login: user ? [user, $("etcd-password").value] : null });
  const lines = { key: [], change: [], skipped: [], note: [], current: [], owner: [], lock: [], service: [], query: [], instance: [], answer: [] };
  showKeysOutcome("notice", "Working…");
  try {
    for await (const line of jsonLines(await request("keys", { method: "POST", body }))) {
      if (line.line === "failed") throw new Error(line.why);
      if (line.line in lines) lines[line.line].push(line);
      else if (line.line !== "progress") lines.last = line;
      else if (view === asked) showKeysOutcome("notice", `${line.done} of ${line.total} keys…`);
    }
    if (!lines.last) throw new Error("The connection ended early. The history shows whether a change was made.");
    if (view !== asked) return;
    showKeysOutcome("ok", "");
    return lines;
  } catch (error) {
    if (view !== asked) return;
    showKeysOutcome("critical", error.message.replace(" (--user)", ""));
    $("etcd-login").open ||= error.message.includes("(--user)");
  }
}

function showKeysOutcome(level, text) {
  $("keys-outcome").className = text && `status colored ${level}`;
  fill($("keys-outcome"), text);
}

function link(label, onclick, kind = "") {
  return Object.assign(h(`button${kind}`, { type: "button" }, label), { onclick });
}

function valueCell(value) {
  if (!value) return null;
  return [h("small.muted", [`${value.size} bytes`, value.label].filter(Boolean).join(", ")), value.text != null && h("pre", value.text)];
}

const describeAuthor = ({ user, address, region, protocol } = {}) => [user, address, region, protocol].filter(Boolean).join(" · ");
const listSkipped = (lines) => lines.skipped.length > 0 && table(["Skipped", "Why"], lines.skipped.map(({ key, reason }) => [h("code", key), reason]));

/** The views that have a URL. None of them writes or shows a value, because anyone can send an operator a link. */
const VIEWS = new Map([
  ["list", { prefix: true, command: { list: { after: "" } } }],
  ["key", { prefix: false, command: "get" }],
  ["history", { prefix: false, command: { history: {} } }],
  ["changes", { prefix: true, command: { history: {} } }],
  ["owners", { prefix: true, command: "owners" }],
  ["catalog", { prefix: true, command: { catalog: "summary" } }],
  ["service", { prefix: false, command: { catalog: "service" } }],
  ["query", { prefix: true, command: { catalog: "query" } }],
]);

const fragment = (kind, key) => `#${$("key-names").value}/${kind}/${encodeURIComponent(key.toWellFormed()).replaceAll("%2F", "/")}`;
const viewLink = (kind, key, label = h("code", key)) => h("a", { href: fragment(kind, key) }, label);
const more = ({ last }) => last.more && h("p.muted", "There are more. Enter a longer prefix to see them.");

function openView(kind, key) {
  history.pushState(null, "", fragment(kind, key));
  return showKeys({ key, ...VIEWS.get(kind) });
}

/** Shows the view in the URL, or closes the dialog if there is none. */
async function followUrl() {
  const [, names, kind, encoded] = location.hash.match(/^#(\w+)\/(\w+)\/(.*)$/) ?? [];
  if (!VIEWS.has(kind)) return $("keys").close();
  if (!$("keys").open && !(await logIn())) return;
  if (protocols.size === 0) await loadProtocols();
  $("key-names").value = names;
  if ($("key-names").value !== names) return $("keys").close();
  $("keys").showModal();
  // Unlike decodeURIComponent, this accepts a stray percent sign.
  const key = new URLSearchParams(`key=${encoded.replace(/[+&]/g, encodeURIComponent)}`).get("key");
  showKeys({ key, ...VIEWS.get(kind) });
}

function showContent(title, ...content) {
  $("key-content").replaceChildren(h("div", h("div.row", title), h("div.scroll", ...content)));
}

/** Opens a view. Values are always hidden at first. */
async function showKeys(next) {
  view = { names: $("key-names").value, values: false, ...next };
  $("key-prefix").value = view.key;
  $("key-owners").hidden = $("key-new").hidden = view.names === "services";
  $("key-content").replaceChildren();
  const lines = await askKeys();
  if (!lines) return;
  const { key, prefix, values, command } = view;
  const kind = command.catalog ?? (typeof command === "string" ? command : Object.keys(command)[0]);
  const withValues = { list: listing, get: keyDetails, history: changes, undo: undoPlan }[kind];
  const [title, ...content] = (withValues ?? { owners, summary: catalogSummary, service: serviceInstances, query: queryAnswers }[kind])(lines);
  showContent([h("h3", title, h("code", key + (prefix && kind !== "query" ? "*" : ""))),
    withValues && link(values ? "Hide values" : "Show values", () => showKeys({ ...view, values: !values }))],
  lines.note.map((note) => h("p.muted", note.text)), content);
}

const browse = (key) => openView($("key-names").value === "services" ? "catalog" : "list", key);
const parentOf = (key) => key.slice(0, key.slice(0, -1).lastIndexOf("/") + 1);

function listing({ key: entries, last }) {
  const rows = entries.map(({ key, count, value }) => [viewLink(value ? "key" : "list", key), value ? valueCell(value) : h("small.muted", `${count} below`)]);
  const nextPage = () => showKeys({ ...view, command: { list: { after: entries.at(-1).key } } });
  return ["Keys ", rows.length ? table(["Name", "Value"], rows) : h("p", "There are none. The history shows deleted ones."),
    h("div.row", view.key && viewLink("list", parentOf(view.key), "Up"), last.more && link("Next page", nextPage))];
}

function owners(lines) {
  const locks = lines.lock.map(({ name, key, owner, author, time, waiting }) => [h("code", name),
    [viewLink("key", key, owner), h("div.muted", describeAuthor(author ?? {}))], time && date(Date.parse(time) / 1000), waiting]);
  const leases = lines.owner.map(({ owner, ttl, keys, count }) => [owner, ttl && `${ttl[0]} of ${ttl[1]} s`,
    [keys.map((key) => h("div", viewLink("key", key))), count > keys.length && h("small.muted", `and ${count - keys.length} more`)]]);
  return ["Leases and locks in ", more(lines), locks.length > 0 && table(["Lock or election", "Held by", "Requested", protocols.get(view.names)?.has_shared_locks ? "Waiting or sharing it" : "Waiting"], locks),
    leases.length ? table(["Lease or session", "Time left", "Keys"], leases) : h("p", "No key here has a lease or a session.")];
}

function changes({ change: all }) {
  const { key, prefix } = view;
  const undo = (how) => () => showKeys({ key, prefix, command: { undo: how } });
  const rows = all.reverse().map((change) => [
    [h("div", `Revision ${change.revision}`), h("small.muted", change.time ? date(Date.parse(change.time) / 1000) : "time unknown")],
    [h("div", `${change.operation} `, viewLink("key", change.key)), h("small.muted", describeAuthor(change.author ?? {}))],
    valueCell(change.before), valueCell(change.after),
    view.names !== "services" && h("div.buttons",
      link("Revert…", undo({ revisions: `${change.revision}` })), link("Return to before…", undo({ to: `${change.revision - 1}` })))]);
  return ["History of ", rows.length ? table(["When", "What and who", "Before", "After", ""], rows) : h("p", "No changes found.")];
}

function undoPlan(lines) {
  const { plan, puts, deletes, skipped } = lines.last;
  const rows = lines.change.map((change) => [[`${change.operation} `, h("code", change.key)], valueCell(change.before), valueCell(change.after)]);
  const apply = async () => {
    $("key-content").replaceChildren();
    const result = await askKeys({ command: { undo: { ...view.command.undo, confirm: plan } } });
    if (!result) return;
    const { changed, skipped, revisions } = result.last;
    const { key, prefix } = view;
    showKeysOutcome(skipped ? "warning" : "ok", `Changed ${changed} keys, skipped ${skipped}.`);
    $("key-content").replaceChildren(h("div.scroll", listSkipped(result),
      changed > 0 && link(revisions ? "Undo this…" : "Undo this and all later changes…", () => showKeys({ key, prefix, command: { undo: revisions ? { revisions } : { to: `${plan.at}` } } }))));
  };
  return [plan.to ? `Return to revision ${plan.to}: ` : `Revert revision ${view.command.undo.revisions}: `,
    h("div.row", h("strong", `${puts} to put, ${deletes} to delete, ${skipped} skipped.`), puts + deletes > 0 && link("Make these changes", apply, ".primary")),
    rows.length > 0 && table(["Change", "Now", "Afterwards"], rows), listSkipped(lines)];
}

$("key-form").onsubmit = (event) => {
  event.preventDefault();
  browse($("key-prefix").value);
};
$("key-names").onchange = () => browse(protocols.get($("key-names").value)?.root ?? "");
$("key-history").onclick = () => openView("changes", $("key-names").value === "services" ? "" : $("key-prefix").value);
$("key-owners").onclick = () => openView("owners", $("key-prefix").value);
$("key-new").onclick = () => createKey($("key-prefix").value);
// An open editor keeps its text, and uses the login with its next request.
$("key-retry").onclick = () => ($("key-content").hasChildNodes() ? showKeysOutcome("ok", "") : showKeys(view));
$("etcd-login").onkeydown = (event) => {
  if (event.key !== "Enter" || !event.target.matches("input")) return;
  event.preventDefault();
  $("key-retry").click();
};
// A link to the current URL causes no event, although a plan or an editor may have replaced its view.
$("key-content").onclick = ({ target }) => {
  if (target.closest("a")?.hash === location.hash) followUrl();
};
$("keys").onkeydown = (event) => {
  if (event.key === "Escape" && $("key-content").querySelector("textarea, ins")) event.preventDefault();
};
$("keys").onclose = () => {
  $("key-form").inert = $("key-content").inert = false;
  view = null;
  $("key-content").replaceChildren();
  $("etcd-password").value = "";
  history.replaceState(null, "", location.pathname);
};

ACTIONS.keys = async () => {
  if (!(await logIn())) return;
  $("keys").showModal();
  browse($("key-prefix").value);
};

addEventListener("hashchange", followUrl);
followUrl();
