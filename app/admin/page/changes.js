// @ts-check
// The history of keys, and the plan and the result of an undo. It uses the functions of keys.js.
"use strict";

/**
 * @typedef {{ size: number, label: string }} StoredValue
 * @typedef {Record<"user" | "address" | "region" | "protocol", string>} Author
 * @typedef {{ revision: number, write?: number, time: ?string, operation: string, key: string, author: ?Author, before: ?StoredValue, after: ?StoredValue }} KeyChange
 * @typedef {{ key: string, reason: string }} Skipped
 * @typedef {{ at: number, to: ?number, digest: string }} Plan
 * @typedef {{ to?: string, revisions?: string, leased?: boolean, access?: boolean }} Undo
 */

/** The result of an undo lists this many of the keys that it has skipped. */
const SKIPPED_KEYS_MAX = 1000;

/** The fields of an undo that a person can turn on. The node's messages quote their labels. */
const UNDO_OPTIONS = [
  { field: "leased", label: "Include leases and locks", effect: "A key whose lease has ended returns without one, and then stays." },
  { field: "access", label: "Include access rules", effect: "Whoever had access then gets it back." },
];

/**
 * Lists the changes, the newest first.
 * @param {{ change: KeyChange[], earlier: { until: string, count: number }[] }} lines
 * @returns {unknown[]}
 */
function changes({ change: all, earlier: [earlier] }) {
  const isFirstPage = !view.command.history.until;
  const items = all.toReversed().map((change, index) => h("li",
    h("div.row",
      h("strong", `Revision ${writeName(change)}`),
      h("span", `${change.operation} `, viewLink("key", change.key)),
      h("small.muted", change.time ? date(Date.parse(change.time) / 1000) : "time unknown"),
      h("small.muted", change.author && describeAuthor(change.author)),
      view.names !== SERVICES && h("div.buttons", undoButtons(change, isFirstPage && index === 0))),
    changeDetails(change)));
  return ["History of ", pointForm(),
    items.length ? h("ol.changes", items) : h("p", "No changes found."),
    h("div.row",
      earlier && [h("strong", "There are earlier changes."), link("Earlier changes", () => showPeriod({ until: earlier.until, count: earlier.count }), ".primary")],
      !isFirstPage && link("Newest changes", () => showPeriod({})))];
}

/**
 * @param {{ until?: string, count?: number }} period
 * @returns {void}
 */
function showPeriod(period) {
  showKeys({ ...view, command: { history: period } });
}

/**
 * Returns the form in which a person names a point in the past.
 * @returns {HTMLElement}
 */
function pointForm() {
  const { key, prefix } = view;
  const input = h("input", { "aria-label": "Time or revision", placeholder: "A time (14:30, 2026-05-04 14:30), an age (10m) or a revision", required: "" });
  const form = h("form.row", input, h("button", "Show until then"),
    view.names !== SERVICES && link("Return to then…", () => form.reportValidity() && planUndo({ key, prefix }, { to: pointOf(input.value) })));
  form.onsubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    showPeriod({ until: pointOf(input.value) });
  };
  return form;
}

/**
 * Gives a time without a zone that of the browser, in which the page shows all times. The node parses everything else.
 * @param {string} typed
 * @returns {string}
 */
function pointOf(typed) {
  const [, day, hour, rest] = typed.trim().match(/^(?:(\d{4}-\d\d-\d\d)[ T])?(\d\d?)(:\d\d(?::\d\d)?)$/) ?? [];
  if (!hour) return typed;
  // The Swedish form of a date is that of ISO 8601.
  const wanted = day ?? new Date().toLocaleDateString("sv");
  const time = new Date(`${wanted}T${hour.padStart(2, "0")}${rest}`);
  // A browser takes February 30 for a day in March.
  return time.toLocaleDateString("sv") === wanted ? time.toISOString() : typed;
}

/**
 * @param {KeyChange} change
 * @returns {unknown}
 */
function changeDetails({ before, after }) {
  if (view.values) return valueDifference(before, after);
  return h("small.muted", [before, after].map((value) => (value ? describeValue(value) : "absent")).join(" → "));
}

/**
 * Names a change's write as an undo expects it. Several writes can share a revision.
 * @param {KeyChange} change
 * @returns {string}
 */
function writeName({ revision, write }) {
  return write ? `${revision}.${write}` : `${revision}`;
}

/**
 * @param {KeyChange} change
 * @param {boolean} isNewest
 * @returns {unknown[]}
 */
function undoButtons(change, isNewest) {
  const { revision, after } = change;
  const { key, prefix } = view;
  /** @type {(label: string, undo: Undo) => HTMLElement} */
  const offer = (label, undo) => link(label, () => planUndo({ key, prefix }, undo));
  return [
    offer("Revert…", { revisions: writeName(change) }),
    prefix && offer("Return to before…", { to: `${revision - 1}` }),
    !prefix && after && !isNewest && offer("Roll back to this…", { to: `${revision}` }),
  ];
}

/**
 * Shows what an undo of a key or a prefix would change.
 * @param {{ key: string, prefix: boolean }} selection
 * @param {Undo} undo
 * @returns {void}
 */
function planUndo(selection, undo) {
  showKeys({ names: view.names, ...selection, values: true, command: { undo } });
}

/**
 * Returns a checkbox for each option that is on, or that one of the node's `messages` names.
 * @param {string[]} messages
 * @returns {HTMLElement[]}
 */
function undoOptions(messages) {
  const { key, prefix, command: { undo } } = view;
  const offered = UNDO_OPTIONS.filter(({ field, label }) => undo[field] || messages.some((text) => text.includes(label)));
  return offered.map(({ field, label, effect }) => {
    const box = Object.assign(h("input", { type: "checkbox" }), { checked: Boolean(undo[field]) });
    box.onchange = () => planUndo({ key, prefix }, { ...undo, resume: undefined, [field]: box.checked });
    return h("p", h("label", box, ` ${label}`), " ", h("small.muted", effect));
  });
}

/**
 * @param {{ change: KeyChange[], skipped: Skipped[], note: { text: string }[], last: { plan: Plan, time: ?string, puts: number, deletes: number, skipped: number } }} lines
 * @returns {unknown[]}
 */
function undoPlan(lines) {
  const { plan, time, puts, deletes, skipped } = lines.last;
  const { undo } = view.command;
  const items = lines.change.map(({ operation, key, before, after }) =>
    h("li", h("div.row", h("span", `${operation} `, h("code", key))), valueDifference(before, after)));
  const page = (undo.resume?.[1] ?? 0) / PAGE_ROWS_WITH_VALUES;
  const pages = Math.ceil(Math.max(puts + deletes, skipped) / PAGE_ROWS_WITH_VALUES);
  /** @type {(label: string, number: number) => HTMLElement} */
  const pageButton = (label, number) => link(label, () => showKeys({ ...view, command: { undo: { ...undo, resume: [plan, number * PAGE_ROWS_WITH_VALUES] } } }));
  return [plan.to ? `Return to revision ${plan.to}: ` : `Revert revision ${undo.revisions}: `,
    time && h("p.muted", `That revision is from ${date(Date.parse(time) / 1000)}.`),
    h("div.row", h("strong", `${puts} to put, ${deletes} to delete, ${skipped} skipped.`),
      puts + deletes > 0 && confirmButton("Make these changes", () => applyUndo(plan))),
    undoOptions([...lines.skipped.map(({ reason }) => reason), ...lines.note.map(({ text }) => text)]),
    h("ol.changes", items), listSkipped(lines.skipped),
    pages > 1 && h("div.row", h("span.muted", `Page ${page + 1} of ${pages}`),
      page > 0 && pageButton("Previous page", page - 1), page + 1 < pages && pageButton("Next page", page + 1))];
}

/**
 * @param {Plan} plan
 * @returns {Promise<void>}
 */
async function applyUndo(plan) {
  const { key, prefix, command: { undo } } = view;
  $("key-content")?.replaceChildren();
  const result = await askKeys({ limit: SKIPPED_KEYS_MAX, command: { undo: { ...undo, confirm: plan } } }, "Some keys may have changed. The history shows which.");
  forgetTree();
  updateTree();
  if (!result) return;
  /** @type {any} */
  const { changed, skipped, revisions } = result.last;
  const takeBack = () => planUndo({ key, prefix }, { leased: undo.leased, access: undo.access, ...(revisions ? { revisions } : { to: `${plan.at}` }) });
  showKeysOutcome(skipped ? "warning" : "ok", `Changed ${changed} keys, skipped ${skipped}.`);
  showContent(viewLink(prefix ? "list" : "key", key, prefix ? "Show the keys" : "Show the key"),
    result.note.map(({ text }) => h("p.muted", text)),
    listSkipped(result.skipped), skipped > result.skipped.length && h("p.muted", `These are the first ${result.skipped.length}.`),
    changed > 0 && link(revisions ? "Undo this…" : "Undo this and all later changes…", takeBack));
}
