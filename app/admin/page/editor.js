// Shows one key, and creates, edits or deletes it after a review of the difference. It uses the functions of keys.js.
"use strict";

/** Two texts with more pairs of changed lines are shown as one removal and one addition. */
const DIFF_CELLS_MAX = 1_000_000;
const CONTEXT_LINES = 3;

/** Returns runs of lines, each as ["same" | "del" | "ins", lines]. */
function compareLines(before, after) {
  const shorter = Math.min(before.length, after.length);
  let head = 0;
  let tail = 0;
  while (head < shorter && before[head] === after[head]) head++;
  while (head + tail < shorter && before.at(-1 - tail) === after.at(-1 - tail)) tail++;
  const [old, now] = [before, after].map((lines) => lines.slice(head, lines.length - tail));
  const middle = old.length * now.length > DIFF_CELLS_MAX ? [["del", old], ["ins", now]] : alignLines(old, now);
  return [["same", before.slice(0, head)], ...middle, ["same", before.slice(before.length - tail)]].filter(([, lines]) => lines.length);
}

/** Like compareLines, along a longest common subsequence. */
function alignLines(before, after) {
  const common = Array.from({ length: before.length + 1 }, () => new Uint16Array(after.length + 1));
  for (let i = before.length - 1; i >= 0; i--) {
    for (let j = after.length - 1; j >= 0; j--) {
      common[i][j] = before[i] === after[j] ? common[i + 1][j + 1] + 1 : Math.max(common[i + 1][j], common[i][j + 1]);
    }
  }
  const runs = [];
  for (let i = 0, j = 0; i < before.length || j < after.length;) {
    const isRemoved = i < before.length && common[i + 1][j] === common[i][j];
    const kind = before[i] === after[j] ? "same" : isRemoved ? "del" : "ins";
    if (runs.at(-1)?.[0] !== kind) runs.push([kind, []]);
    runs.at(-1)[1].push(kind === "ins" ? after[j] : before[i]);
    if (kind !== "ins") i++;
    if (kind !== "del") j++;
  }
  return runs;
}

function difference(before, after) {
  const runs = compareLines(before?.split("\n") ?? [], after?.split("\n") ?? []);
  return h("pre.value", runs.map(([kind, lines]) => {
    const hidden = lines.length - 2 * CONTEXT_LINES;
    const tag = { same: "span", del: "del.critical", ins: "ins.ok" }[kind];
    const show = (part) => part.map((line) => h(tag, line));
    // A value can have 250,000 lines, and the browser is slow with as many elements.
    if (kind !== "same") return lines.length > 1000 ? h(tag, lines.join("\n")) : show(lines);
    if (hidden < 2) return show(lines);
    return [...show(lines.slice(0, CONTEXT_LINES)), h("span.muted", `… ${hidden} equal lines`), ...show(lines.slice(-CONTEXT_LINES))];
  }));
}

function keyDetails({ current: [current] }) {
  const { key } = view;
  const withCurrent = (next) => async () => {
    const lines = await askKeys({ values: true });
    if (lines) lines.current.length ? next(lines.current[0]) : showKeys(view);
  };
  const actions = !current ? link("Create…", () => createKey(key))
    : [link("Edit…", withCurrent((now) => editKey(now, now.content))), link("Delete…", withCurrent((now) => reviewChange(now, null)))];
  const text = current?.content?.text ?? current?.value.text;
  return ["Key ",
    h("p", current ? valueCell({ ...current.value, text: null }) : "It does not exist."), text != null && h("pre.value", text),
    h("div.row", view.names !== "services" && actions, button("Copy link", "copy", new URL(fragment("key", key), location).href),
      viewLink("history", key, "Its history"), viewLink("list", parentOf(key), "Up"))];
}

function createKey(key) {
  view = { names: $("key-names").value, key, ...VIEWS.get("key") };
  editKey(null, { text: "", escaped: false });
}

/** `current` is what the node has sent for the key, or nothing for a new one. */
function editKey(current, content) {
  if (!content) return showKeysOutcome("critical", "The value is too large to edit here. Use a client.");
  const name = h("input", { "aria-label": "Key", value: view.key, autocapitalize: "off", spellcheck: false });
  const text = h("textarea", { "aria-label": "Value", autocapitalize: "off", spellcheck: false }, content.text);
  const review = () => {
    if (!current) view.key = name.value;
    reviewChange(current, { text: text.value.toWellFormed(), escaped: content.escaped });
  };
  showKeysOutcome("ok", "");
  showContent(current ? h("h3", "Edit ", h("code", view.key)) : h("h3", "New key"),
    !current && h("div.row", name),
    content.escaped && h("p.muted", withCode("This value is not plain text. Write a byte as `\\xNN`, and a backslash as `\\\\`.")),
    text, h("div.row", link("Review…", review, ".primary"), link("Cancel", followUrl)));
  (current ? text : name).focus();
}

/** Without `content`, the change deletes the key. */
function reviewChange(current, content) {
  const verb = !content ? "Delete" : current ? "Save" : "Create";
  const confirm = link(verb, async ({ detail }) => {
    // The second half of a double click must not confirm a difference that has only just appeared.
    if (detail > 1) return;
    // Nothing can cancel a write that has been sent, and another view would hide its outcome.
    $("key-form").inert = $("key-content").inert = true;
    await writeKey(current, content);
    $("key-form").inert = $("key-content").inert = false;
  }, ".primary");
  showContent(h("h3", `${verb} `, h("code", view.key)),
    current?.value.label && h("p.muted", content ? `It keeps: ${current.value.label}.`
      : `It has: ${current.value.label}. This page cannot bring back a key that had a lease or a lock.`),
    !current && protocols.get(view.names)?.creation_note && h("p.muted", protocols.get(view.names).creation_note),
    difference(current?.content?.text ?? current?.value.text, content?.text),
    h("div.row", confirm, content && link("Back", () => editKey(current, content)), link("Cancel", followUrl)));
}

async function writeKey(current, content) {
  const { key } = view;
  const result = await askKeys({ command: { write: { version: current?.version ?? null, content } } });
  if (!result) return;
  if (result.skipped.length) return showRefusal(current, content, result.skipped[0].reason);
  const { revisions } = result.last;
  await openView("key", key);
  showKeysOutcome("ok", `${content ? "Saved" : "Deleted"}${revisions ? ` in revision ${revisions}` : ""}. `);
  // A deleted key could return without its lease, and then hold a lock for ever.
  const leased = Boolean(content);
  if (revisions) $("keys-outcome").append(link("Undo this…", () => showKeys({ key, prefix: false, command: { undo: { revisions, leased } } })));
}

/** After a concurrent change, keeps the operator's text and compares it with the new value. */
async function showRefusal(seen, content, reason) {
  const lines = await askKeys({ values: true });
  if (!lines) return;
  const [current] = lines.current;
  if (current?.version === seen?.version) return showKeysOutcome("critical", `Nothing was written: ${reason}.`);
  if (current || content) reviewChange(current, content);
  else await showKeys(view);
  const conflict = !seen ? "this key exists already" : `someone has ${current ? "changed" : "deleted"} this key meanwhile`;
  showKeysOutcome("warning", `Nothing was written, because ${conflict}.${current ? " The difference is now from its current value." : ""}`);
}
