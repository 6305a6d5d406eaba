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

async function request(path, { token = sessionStorage.token, ...options }) {
  const response = await fetch(path, { headers: token ? { authorization: `Bearer ${token}` } : {}, redirect: "error", ...options });
  if (response.ok) return response;
  throw Object.assign(new Error((await response.text()).trim()), { status: response.status });
}

const get = async (path, token) => (await request(path, { token, signal: AbortSignal.timeout(TIMEOUT_MS) })).json();

async function* jsonLines(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = "", chunk; !(chunk = await reader.read()).done;) {
    const lines = (rest + chunk.value).split("\n");
    rest = lines.pop();
    yield* lines.map((line) => JSON.parse(line));
  }
}

// Logging in

async function fetchSession() {
  session = await get("session.json").catch(() => session);
}

function requireSecureContext() {
  if (!isSecureContext) throw new Error("A token can be sent only over HTTPS or to localhost.");
}

/** Keeps a token for this tab. Throws unless the node accepts it. */
async function logInAsOperator(token) {
  requireSecureContext();
  const granted = await get("session.json", token);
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
