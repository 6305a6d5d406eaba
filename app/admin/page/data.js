// Starts the data page, and logs in and out. It uses the functions of keys.js.
"use strict";

/** Returns the kinds of names that the user may open. */
const sections = () => [...protocols.keys()];

/** Returns the fields of a request that say whose permissions apply. */
function loginFields() {
  const user = $("etcd-user").value;
  return user ? { login: [user, $("etcd-password").value] } : {};
}

/** Shows the data, or else the form for a login. */
function showPage() {
  const isLoggedIn = session.operator;
  $("data").hidden = !isLoggedIn;
  $("sign-in").hidden = isLoggedIn;
  $("account").hidden = !isLoggedIn || !sessionStorage.token;
  if (isLoggedIn) return followUrl();
  fill($("local-token"), localTokenHint());
  $("token").focus();
}

$("login-form").onsubmit = async (event) => {
  event.preventDefault();
  try {
    await logInAsOperator($("token").value.trim());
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
ACTIONS.account = () => {
  forgetLogin();
  draft = null;
  location.reload();
};

async function start() {
  const [served] = await Promise.all([get("names.json"), fetchSession()]);
  protocols.set(ETCD, { label: "etcd keys" });
  served.forEach(([name, presentation]) => protocols.set(name, presentation));
  protocols.set(SERVICES, { label: "Services" });
  showPage();
}

start().catch((error) => {
  $("sign-in").hidden = false;
  fill($("login-error"), `This node does not respond: ${error.message}. Reload the page, or open that of another node.`);
});
