// Starts the data page, and logs in and out. It uses the functions of keys.js.
"use strict";

/** The choice in the login form for an operator. The others are kinds of names. */
const OPERATOR = "operator";

/** A developer's kind of `names`, and the `fields` that each request carries. It is null for everyone else. */
let developer = null;

/** Returns the kinds of names that the user may open. */
function sections() {
  const all = [...protocols.keys()];
  if (!developer) return all;
  if (developer.names === ETCD) return [ETCD];
  const others = all.filter((names) => names !== ETCD && names !== developer.names && protocols.get(names).login);
  return [developer.names, ...(protocols.get(developer.names).is_login_shared ? others : []), SERVICES];
}

const keysPath = () => (developer ? "developer/keys" : "keys");

/** Returns the fields of a request that say whose permissions apply. */
function loginFields() {
  if (developer) return developer.fields;
  const user = $("etcd-user").value;
  return user ? { login: [user, $("etcd-password").value] } : {};
}

/** Shows the data, or else the form for a login. */
function showPage() {
  const isLoggedIn = session.operator || developer != null;
  $("data").hidden = !isLoggedIn;
  $("sign-in").hidden = isLoggedIn;
  $("account").hidden = !developer && !(session.operator && sessionStorage.token);
  $("etcd-login").hidden = developer != null;
  fill($("observer"), developer && "You see only what your login may read");
  if (isLoggedIn) return followUrl();
  const choices = session.allows_developers ? [...protocols].filter(([, { login }]) => login) : [];
  fill($("login-kind"), h("option", { value: OPERATOR }, "Operator token"), choices.map(([value, { login }]) => h("option", { value }, login)));
  if (choices.some(([names]) => names === localStorage.loginKind)) $("login-kind").value = localStorage.loginKind;
  $("login-choice").hidden = !session.allows_developers;
  $("developer-hint").hidden = session.allows_developers;
  fill($("local-token"), localTokenHint());
  showLoginFields();
  $($("login-kind").value === ETCD ? "user" : "token").focus();
}

/** Shows the form again after the node has rejected a login that worked before. An unsaved edit is kept. */
function endLogin() {
  if ($("data").hidden) return;
  forgetLogin();
  session.operator = false;
  developer = tree = null;
  view = { ...view };
  if (draft) draft.isOfFormerLogin = true;
  $("etcd-password").value = $("etcd-user").value = "";
  ["key-content", "tree"].forEach((id) => $(id).replaceChildren());
  showPage();
  fill($("login-error"), "The node no longer accepts your login. Log in again.");
}

function showLoginFields() {
  const kind = $("login-kind").value;
  $("operator-hint").hidden = kind !== OPERATOR;
  $("user-field").hidden = kind !== ETCD;
  fill($("token-label"), kind === ETCD ? "Password" : $("login-kind").selectedOptions[0].text);
  fill($("login-error"));
}

/** Keeps a login for this tab. Throws unless the node accepts it. */
async function logInAsDeveloper(names, secret) {
  requireSecureContext();
  developer = { names, fields: names === ETCD ? { login: [$("user").value, secret] } : { token: secret.trim() } };
  try {
    await sendKeys({ ...viewOf(names, "list", rootOf(names)), limit: 1 });
  } catch (error) {
    developer = null;
    throw error;
  }
  sessionStorage.developer = JSON.stringify(developer);
}

$("login-kind").onchange = showLoginFields;
$("login-form").onsubmit = async (event) => {
  event.preventDefault();
  const kind = $("login-kind").value;
  try {
    if (kind === OPERATOR) await logInAsOperator($("token").value.trim());
    else await logInAsDeveloper(kind, $("token").value);
    localStorage.loginKind = kind;
    $("token").value = "";
    showPage();
  } catch (error) {
    fill($("login-error"), error.message);
  }
};

// An open editor keeps its text, and uses the login with its next request.
$("key-retry").onclick = () => {
  forgetTree();
  if (!$("key-content").hasChildNodes()) return showKeys(view);
  showKeysOutcome("ok", "");
  updateTree();
};
$("etcd-login").onkeydown = (event) => {
  if (event.key !== "Enter" || !event.target.matches("input")) return;
  event.preventDefault();
  $("key-retry").click();
};

// A reload leaves no key, value or password of the former user in the page.
ACTIONS.account = () => afterDraft(() => {
  forgetLogin();
  location.reload();
});

async function start() {
  const [served] = await Promise.all([get("names.json"), fetchSession()]);
  protocols.set(ETCD, { label: "etcd keys", login: "etcd user" });
  served.forEach(([name, presentation]) => protocols.set(name, presentation));
  protocols.set(SERVICES, { label: "Services" });
  const stored = JSON.parse(sessionStorage.developer ?? "null");
  if (session.allows_developers && !session.operator && protocols.has(stored?.names)) developer = stored;
  showPage();
}

start().catch((error) => {
  $("sign-in").hidden = false;
  fill($("login-error"), `${error.message}. Reload the page, or open that of another node.`);
});
