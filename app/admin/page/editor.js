// Shows one key, and creates, edits or deletes it after a review of the difference. It uses the functions of keys.js.
"use strict";

/** Up to this many lines are all in the document, where the browser's own search finds them. */
const RENDERED_LINES_MAX = 2000;

const CHECK_DELAY_MS = 200;

/**
 * The last edit that was neither saved nor cancelled. It survives a visit to another view.
 *
 * `current` is what the node has sent for the key, or nothing for a new one. `opened` is from `openContent`, `text` is
 * in the editor, and `syntax` is set once it is known. `isSyntaxChosen` says that a person has selected it.
 * With `isOfFormerLogin`, the present login must show that it may read the key before it sees the draft.
 */
let draft = null;

/** The key of the last write that failed. Without a response, it may have been made. */
let unconfirmedKey = null;

const hasUnsavedText = () => draft != null && draft.text !== draft.opened.text;

function keyDetails({ current: [current] }) {
  const { key } = view;
  const withCurrent = (next) => async () => {
    const lines = await askKeys({ values: true });
    if (!lines) return;
    if (lines.current.length > 0) next(lines.current[0]);
    else showKeys(view);
  };
  const edit = link("Edit…", withCurrent(editKey), ".primary");
  edit.disabled = Boolean(current?.read_only);
  const actions = current ? [edit, current.is_deletable && link("Delete…", withCurrent((now) => reviewChange(now, null)))] : link("Create…", () => createKey(key));
  return ["Key ",
    h("div.row", view.names !== SERVICES && actions, viewLink("history", key, "Its history"),
      protocols.get(view.names)?.has_listeners && !developer && viewLink("listeners", key, "Its listeners"),
      viewLink("list", parentOf(key), "Up"), button("Copy link", "copy", new URL(fragment("key", key), location).href)),
    h("p", current ? h("small.muted", describeValue(current.value)) : "It does not exist."),
    current?.read_only && h("p.status.notice", `It cannot be edited here: ${current.read_only}.`),
    current && view.values && valueViewer(current)];
}

function valueViewer({ value, content }) {
  const opened = openContent(content ?? { text: value.text, escaped: false });
  const host = h("div.editor");
  const { mode } = SYNTAXES.get(guessContentSyntax(view.key, value.label, opened));
  // CodeMirror measures its element, so the caller must first add that to the document.
  queueMicrotask(() => mountEditor(host, opened.text, { mode, readOnly: true }));
  return host;
}

function mountEditor(host, text, options) {
  return CodeMirror(host, {
    value: text,
    theme: "meridian",
    screenReaderLabel: "Value",
    lineNumbers: true,
    lineWrapping: true,
    // The editor must not change the indentation of a line by itself.
    smartIndent: false,
    electricChars: false,
    viewportMargin: text.split("\n").length <= RENDERED_LINES_MAX ? Infinity : 10,
    ...options,
  });
}

function createKey(key) {
  startDraft(key, null, { text: "", escaped: false });
}

function editKey(current) {
  if (current.read_only) showKeysOutcome("critical", `It cannot be edited here: ${current.read_only}.`);
  else startDraft(view.key, current, current.content);
}

function startDraft(key, current, content) {
  const { names } = view;
  if (current && hasUnsavedText() && draft.names === names && draft.key === key) return showEditor();
  afterDraft(() => {
    const opened = openContent(content);
    draft = { names, key, current, opened, text: opened.text, syntax: null, isSyntaxChosen: false };
    // The syntax of a stored value must not depend on an edit, or a mistake could turn the check off.
    if (current) draft.syntax = draftSyntax();
    showEditor();
  });
}

/** Runs something that ends the draft. If that has unsaved text, it asks first. */
function afterDraft(next) {
  const discard = () => {
    draft = null;
    next();
  };
  if (!hasUnsavedText()) return discard();
  showKeysOutcome("ok", "");
  showContent(h("h3", "Discard your changes?"), draftReminder(discard));
}

/** Returns the type that a write of the draft sets, in a protocol whose values have one. */
function draftType() {
  const isWanted = !draft.current || draft.isSyntaxChosen;
  return isWanted && protocols.get(draft.names)?.types?.includes(draftSyntax()) ? draftSyntax() : null;
}

const draftContent = () => ({ text: draft.text, escaped: draft.opened.escaped });
const draftSyntax = () => draft.syntax ?? guessContentSyntax(draft.key, draft.current?.value.label ?? "", draftContent());
const draftProblem = () => checkContent(draftSyntax(), draftContent());
const describeProblem = ({ line, message }) => `Invalid ${SYNTAXES.get(draftSyntax()).label}${line ? ` in line ${line}` : ""}: ${message}`;

function discardDraft() {
  draft = null;
  followUrl();
}

/** Offers a draft that another view has replaced. */
function draftReminder(discard = discardDraft) {
  if (!hasUnsavedText()) return null;
  const resume = async () => {
    const { names, key, isOfFormerLogin } = draft;
    if (isOfFormerLogin && !(await askKeys(viewOf(names, "key", key)))) return;
    draft.isOfFormerLogin = false;
    history.pushState(null, "", fragment("key", key, names));
    showEditor();
  };
  return h("div.row.reminder",
    h("span.status.warning", draft.isOfFormerLogin ? "Changes from before this login" : ["Your changes of ", h("code", draft.key)], " are not written yet."),
    link("Continue", resume), link("Discard", discard));
}

function showEditor() {
  const { names, key, current, opened } = draft;
  selectView({ names, key, ...VIEWS.get("key") });
  const name = h("input", { "aria-label": "Key", value: key, autocapitalize: "off", spellcheck: false });
  const syntax = h("select", { "aria-label": "Syntax" }, [...SYNTAXES].map(([value, { label }]) => h("option", { value }, label)));
  const host = h("div.editor");
  const verdict = h("p", { id: "syntax-check", role: "status" });
  const format = link("Format JSON", () => {
    if (!check()) editor.setValue(formatJson(draft.text));
  });
  const review = link("Review…", () => {
    view.key = draft.key;
    reviewChange(draft.current, restoreContent(opened, draft.text));
  }, ".primary");
  showKeysOutcome("ok", "");
  showContent(current ? h("h3", "Edit ", h("code", key)) : h("h3", "New key"),
    h("div.row", !current && name, syntax, format, h("small.muted", describeEndings(opened))),
    opened.escaped && h("p.muted", withCode("This value is not plain text. Write a byte as `\\xNN`, and a backslash as `\\\\`.")),
    host, verdict, h("div.row", review, link("Cancel", discardDraft)));

  // Tab indents, so Escape is how a keyboard leaves the editor.
  const editor = mountEditor(host, draft.text, { extraKeys: { Tab: "indentMore", "Shift-Tab": "indentLess", Esc: () => review.focus() } });
  let markedLine = null;
  let timer = null;

  /** Updates everything that depends on the syntax. Returns the problem, if there is one. */
  function check() {
    if (!host.isConnected) return null;
    syntax.value = draftSyntax();
    const { label, mode, check: hasCheck } = SYNTAXES.get(syntax.value);
    if (editor.getOption("mode") !== mode) editor.setOption("mode", mode);
    // The formatter would mistake an escaped backslash before a quote for the end of a string.
    format.hidden = syntax.value !== "json" || opened.escaped;
    const problem = draftProblem();
    if (markedLine) editor.removeLineClass(markedLine, "background", "invalid");
    markedLine = problem?.line ? editor.addLineClass(Math.min(problem.line, editor.lineCount()) - 1, "background", "invalid") : null;
    verdict.className = hasCheck ? `status colored ${problem ? "critical" : "ok"}` : "";
    fill(verdict, problem ? describeProblem(problem) : hasCheck ? `Valid ${label}` : null);
    return problem;
  }

  editor.on("change", () => {
    draft.text = editor.getValue();
    clearTimeout(timer);
    timer = setTimeout(check, CHECK_DELAY_MS);
  });
  name.oninput = () => {
    draft.key = name.value;
    check();
  };
  syntax.onchange = () => {
    Object.assign(draft, { syntax: syntax.value, isSyntaxChosen: true });
    check();
  };
  check();
  (current ? editor : name).focus();
  name.setSelectionRange(key.length, key.length);
}

/** Without `content`, the change deletes the key. Otherwise `content` is that of the draft. */
function reviewChange(current, content) {
  const verb = !content ? "Delete" : current ? "Save" : "Create";
  const type = content && draftType();
  const confirm = confirmButton(verb, () => writeKey(current, content, type));
  const problem = content && draftProblem();
  const override = h("input", { type: "checkbox" });
  confirm.disabled = Boolean(problem);
  override.onchange = () => (confirm.disabled = !override.checked);
  const creationNote = protocols.get(view.names)?.creation_note;
  showContent(h("h3", `${verb} `, h("code", view.key)),
    current?.value.label && !type && h("p.muted", content ? `It keeps: ${current.value.label}.`
      : `It has: ${current.value.label}. An undo cannot bring back a lock, or a lease that has ended.`),
    !current && view.key.includes("\\") && h("p.status.warning", withCode("In a name, `\\xNN` stands for a byte. Write a backslash as `\\\\`. Clients will see "), h("code", nameOf(view.key))),
    type && h("p.muted", `Its type will be ${type}.`),
    !current && creationNote && h("p.muted", creationNote),
    difference(textOf(current?.content ? current : current?.value), content?.text),
    problem && h("p.status.colored.critical", { id: "syntax-check" }, describeProblem(problem)),
    problem && h("p", h("label", override, " Write it despite this error")),
    h("div.row", confirm, content && link("Back", showEditor), link("Cancel", content ? discardDraft : followUrl)));
}

async function writeKey(current, content, attribute) {
  const { key } = view;
  const isRepeated = unconfirmedKey === key;
  const result = await askKeys({ command: { write: { version: current?.version ?? null, content, attribute } } },
    "The change may have been made. Press the button again to find out: nothing is written twice.");
  unconfirmedKey = result ? null : key;
  if (!result) return;
  if (result.skipped.length > 0) return showRefusal(current, content, result.skipped[0].reason, isRepeated);
  const { changed, revisions } = result.last;
  if (content) draft = null;
  forgetTree();
  await openView("key", key, { values: Boolean(content) });
  const already = content ? "The key has this value already" : "The key is gone already";
  showKeysOutcome("ok", `${content ? "Saved" : "Deleted"}${revisions ? ` in revision ${revisions}` : ""}. ${changed ? "" : `${already}.`}`);
  // A deleted key could return without its lease, and then hold a lock for ever.
  const leased = Boolean(content);
  if (revisions) $("keys-outcome").append(link("Undo this…", () => planUndo({ key, prefix: false }, { revisions, leased })));
}

/** After a concurrent change, keeps the draft and compares it with the new value. */
async function showRefusal(seen, content, reason, isRepeated) {
  const lines = await askKeys({ values: true });
  if (!lines) return;
  const [current] = lines.current;
  if (current?.version === seen?.version) return showKeysOutcome("critical", `Nothing was written: ${reason}.`);
  // A draft of a new key can still get another name, so it must not adopt the version of this one.
  if (content && draft.current) draft.current = current ?? null;
  if (current || content) reviewChange(current, content);
  else await showKeys(view);
  const conflict = !seen ? "this key exists already" : `someone has ${current ? "changed" : "deleted"} this key meanwhile`;
  const outcome = isRepeated ? `Your first attempt may have been written, but ${conflict}. Its history shows that.` : `Nothing was written, because ${conflict}.`;
  showKeysOutcome("warning", `${outcome}${current ? " The difference is now from its current value." : ""}`);
}

addEventListener("beforeunload", (event) => {
  if (hasUnsavedText()) event.preventDefault();
});
