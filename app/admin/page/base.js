// What the status page and the data page share: elements, requests, the operator's login and the theme.
//
// Text enters a page only as text nodes. The content security policy turns any use of innerHTML into an error.
"use strict";

const TIMEOUT_MS = 6000;
const TIME = { hourCycle: "h23", hour: "2-digit", minute: "2-digit" };

const $ = (id) => document.getElementById(id);
let session = { operator: false };

// Elements and formats

/** Creates an element from "tag.class.class", attribute objects and children. Skips null and false. */
function h(selector, ...parts) {
  const [tag, ...classes] = selector.split(".");
  const element = document.createElement(tag);
  element.classList.add(...classes);
  for (const part of parts.flat(2)) {
    if (part?.constructor === Object) Object.entries(part).forEach((entry) => element.setAttribute(...entry));
    else if (part != null && part !== false) element.append(part);
  }
  return element;
}

/** Sets the children of `parent`. Reuses its nodes, so that focus, selection and scrolling survive. */
function fill(parent, ...children) {
  const nodes = [...h("div", ...children).childNodes];
  nodes.forEach((node, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.append(node);
    else if (old.isEqualNode(node)) return;
    else if (node instanceof Text || old.nodeName !== node.nodeName) old.replaceWith(node);
    else {
      old.getAttributeNames().filter((name) => !node.hasAttribute(name)).forEach((name) => old.removeAttribute(name));
      for (const { name, value } of node.attributes) old.setAttribute(name, value);
      fill(old, [...node.childNodes]);
    }
  });
  while (parent.childNodes.length > nodes.length) parent.lastChild.remove();
}

const withCode = (text) => text.split("`").map((part, index) => (index % 2 ? h("code", part) : part));
const button = (label, action, value) => h("button", { type: "button", "data-action": action, value }, label);
const command = (text) => h("span.command", h("code", text), button("Copy", "copy", text));
const field = (label, value) => value != null && h("div", h("dt", label), h("dd", value));
const table = (head, rows) => h("table",
  h("thead", h("tr", head.map((name) => h("th", name)))),
  h("tbody", rows.map((row) => h("tr", row.map((cell) => h("td", cell ?? "–"))))));

const clock = (unix, seconds = true) => new Date(unix * 1000).toLocaleTimeString([], { ...TIME, second: seconds ? "2-digit" : undefined });
const date = (unix) => new Date(unix * 1000).toLocaleString([], { ...TIME, year: "numeric", month: "short", day: "numeric", second: "2-digit", timeZoneName: "short" });

// Requests

// The browser's own messages for these name neither the cause nor the fix. The request may have had its effect.
const lostConnection = () => Object.assign(new Error("The connection to the node has failed"), { isLost: true });
const foreignResponse = (status) => Object.assign(new Error(`A proxy has responded in place of the node, with status ${status}`), { isLost: true, status });

async function request(path, { token = sessionStorage.token, ...options }) {
  let response;
  let text;
  try {
    response = await fetch(path, { headers: token ? { authorization: `Bearer ${token}` } : {}, redirect: "error", ...options });
    if (!response.ok) text = (await response.text()).trim();
  } catch {
    throw lostConnection();
  }
  const type = response.headers.get("content-type") ?? "";
  if (response.ok && type.startsWith("application/json")) return response;
  if (!text || type.startsWith("text/html")) throw foreignResponse(response.status);
  throw Object.assign(new Error(text), { status: response.status });
}

async function get(path, token) {
  const response = await request(path, { token, signal: AbortSignal.timeout(TIMEOUT_MS) });
  return response.json().catch(() => Promise.reject(lostConnection()));
}

async function* jsonLines(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  const read = () => reader.read().catch(() => Promise.reject(lostConnection()));
  for (let rest = "", chunk; !(chunk = await read()).done;) {
    const lines = (rest + chunk.value).split("\n");
    rest = lines.pop();
    yield* lines.map((line) => JSON.parse(line));
  }
}

// Logging in

/** Also drops a token that the node no longer accepts. Its local one changes with each start. */
async function fetchSession() {
  const { token } = sessionStorage;
  const fetched = await get("session.json").catch(() => null);
  if (!fetched || token !== sessionStorage.token) return;
  session = fetched;
  if (!session.operator) delete sessionStorage.token;
}

function requireSecureContext() {
  if (!isSecureContext) throw new Error("A token can be sent only over HTTPS or to localhost.");
}

/** Keeps a token for this tab. Throws unless the node accepts it. */
async function logInAsOperator(token) {
  requireSecureContext();
  // A browser refuses to send other characters.
  const granted = /^[!-~]+$/.test(token) && await get("session.json", token);
  if (!granted.operator) throw new Error("This node does not accept the token.");
  forgetLogin();
  sessionStorage.token = token;
  session = granted;
}

function forgetLogin() {
  sessionStorage.clear();
}

const localTokenHint = () => session.socket && [
  h("p", "Or print the local token on the node's machine, or in its pod:"),
  command(`meridian status --print-token --admin unix:${session.socket}`),
];

// Actions

function applyTheme() {
  document.documentElement.dataset.theme = localStorage.theme ?? "auto";
  fill($("theme"), `Theme: ${document.documentElement.dataset.theme}`);
  dispatchEvent(new Event("themechange"));
}

/** What a click on an element with `data-action` does. Each page adds its own actions. */
const ACTIONS = {
  theme() {
    localStorage.theme = { light: "dark", dark: "auto" }[localStorage.theme] ?? "light";
    applyTheme();
  },
  async copy(text, source) {
    await navigator.clipboard.writeText(text);
    fill(source, "Copied");
  },
};

document.addEventListener("click", ({ target }) => ACTIONS[target.dataset.action]?.(target.value, target));
applyTheme();
