// Shows /overview.json and runs operator actions. The node computes everything shown (src/overview). It uses base.js.
//
// Other nodes supply much of the text, so it enters the page only as text nodes. The content security
// policy turns any use of innerHTML into an error.
"use strict";

const REFRESH_MS = 2000;
const COLORS = ["#4f7cf0", "#d9822b", "#17a398", "#b362d6", "#d6567f", "#859a2b"];

let overview = null;

// Formats

const UNITS = {
  milliseconds: [[6e4, " min"], [1e3, " s"], [1, " ms"]],
  per_second: [[1e6, "M/s"], [1e3, "k/s"], [1, "/s"]],
  bytes: [[2 ** 30, " GiB"], [2 ** 20, " MiB"], [2 ** 10, " KiB"], [1, " B"]],
  bytes_per_second: [[1e6, " MB/s"], [1e3, " kB/s"], [1, " B/s"]],
};

function amount(value, unit = "milliseconds") {
  if (value == null) return null;
  const [size, name] = UNITS[unit].find(([size]) => value >= size || size === 1);
  return Number((value / size).toFixed(value / size < 100 ? 1 : 0)) + name;
}

// The overview

function showVerdict({ level, title, detail }, facts = []) {
  document.title = `${title} · Meridian`;
  $("verdict").className = `card ${level}`;
  fill($("title"), title);
  fill($("detail"), withCode(detail));
  fill($("facts"), facts.map(({ level, label, value, detail }) =>
    h(`div.${level}`, h("dt", label), h("dd", h("strong", value), h("small.muted", detail)))));
}

function findingItem({ level, text, nodes, names_nodes, consequences, fix, command: line, run_on, code }) {
  const names = nodes.slice(0, 3).join(", ") + (nodes.length > 3 ? ` and ${nodes.length - 3} more` : "");
  const href = `docs/${encodeURIComponent(code)}`;
  return h("li",
    h(`p.status.${level}`, { title: level }, names_nodes ? h("strong", text) : [names && h("strong", `${names}: `), withCode(text)]),
    consequences.length > 0 && h("ul.consequences", consequences.map((one) => h("li", withCode(one)))),
    h("div.row", fix && h("small", withCode(fix)), line && command(line), line && run_on && h("small.muted", `on ${run_on}`),
      h("a", { href, target: "_blank", rel: "noopener", "aria-label": `Help: ${code}` }, "Help")));
}

function etcdFields({ members, database_bytes, quota_bytes, free_disk_bytes }) {
  const size = [database_bytes, quota_bytes].filter((bytes) => bytes != null).map((bytes) => amount(bytes, "bytes")).join(" of ");
  return h("dl.etcd",
    field("etcd members", members.map(({ name, is_healthy, is_leader, version }) =>
      h(`span.status.${is_healthy ? "ok" : "critical"}`, { title: is_healthy ? `etcd ${version}` : "unhealthy" }, name, is_leader && " (leader)"))),
    field("Database", database_bytes && size),
    field("Free disk", amount(free_disk_bytes, "bytes")));
}

function regionCard({ name, role, level, state, if_lost, lag, staleness_ms, standby, etcd, nodes }) {
  const count = (all) => {
    if (all.some((node) => node.level === "unknown")) return "unknown";
    return all.length ? `${all.filter((node) => node.responds).length} of ${all.length} up` : null;
  };
  return h(`article.card.region.${role}.${level}`, { "aria-label": `Region ${name}` },
    h("div.row", h("h3", name), h("span.badge", role), standby?.in_sync && h("span.badge", "in sync"),
      standby && h("div.buttons",
        standby.is_site && overview.home_hub && !sessionStorage.developer && [button("Run checks", "check", name), button("Switch over…", "switchover", name)])),
    h("p.status", withCode(state)),
    h("dl",
      field("Hubs", count(nodes.filter((node) => node.is_hub))),
      field("Gateways", count(nodes.filter((node) => node.is_gateway))),
      field("Behind the home", lag),
      field("Verified", standby?.last_verification),
      field(`If ${name} is lost`, if_lost),
      field("Staleness", amount(staleness_ms))),
    etcd && etcdFields(etcd));
}

function linkLabel({ level, rtt_ms, bytes_per_second }) {
  const state = { ok: rtt_ms == null ? "link up" : `${amount(rtt_ms)} RTT`, critical: "link down" };
  return h(`div.link.${level}`, h("span", state[level] ?? "link unknown"), h("span", amount(bytes_per_second, "bytes_per_second")));
}

function render() {
  const { verdict, key_figures, backup, attention, regions, moves } = overview;
  $("content").hidden = false;
  $("content").className = "";
  fill($("observer"), `Seen from ${overview.node} at ${clock(overview.generated_unix)}`);
  showVerdict(verdict, key_figures.concat(backup ?? []));
  fill($("attention"), attention.length > 0 && [h("h2", "Needs attention"), h("ul.card", attention.map(findingItem))]);
  fill($("regions"),
    regions.filter((region) => !region.link).map(regionCard),
    h("ul", regions.filter((region) => region.link).map((region) => h("li", linkLabel(region.link), regionCard(region)))));
  const withoutMoves = overview.epoch > 0 ? "The home has never moved." : "This node has no record of moves.";
  fill($("moves"), moves.length === 0 ? h("p.muted", withoutMoves) : table(
    ["Move", "Kind", "Regions", "Time", "Result"],
    moves.map((move) => [move.number, h(`div.status.${move.level}`, move.kind), `${move.from ?? ""} → ${move.to}`,
      move.at_unix && date(move.at_unix), move.result])));
  fill($("nodes"), table(
    ["Node", "State", "Role", "Revision", "Staleness", "Connections", "Version"],
    regions.flatMap((region) => region.nodes).map((node) => [node.page ? h("a", { href: node.page }, node.name) : node.name,
      h(`div.status.${node.level}`, node.state), node.role, node.revision, amount(node.staleness_ms), node.connections, node.version])));
  drawCharts();
}

let plots = [];
let plotLayout = "";

function drawCharts() {
  if (!overview) return;
  const { times, charts } = overview.history;
  const { color, fontFamily } = getComputedStyle($("period"));
  const regions = overview.regions.map((region) => region.name).sort();
  const layout = JSON.stringify([color, $("charts").clientWidth, regions, charts.map((chart) => chart.series.map((one) => one.region))]);
  const data = (chart) => [times, ...chart.series.map((one) => one.values)];
  fill($("period"), times.length > 0 && `since ${clock(times[0], false)}`);
  if (layout === plotLayout) return plots.forEach((plot, index) => plot?.setData(data(charts[index])));
  plotLayout = layout;
  plots.forEach((plot) => plot?.destroy());
  const areas = charts.map(() => h("div"));
  $("charts").replaceChildren(...charts.map((chart, index) =>
    h("div.card", h("h3", chart.title, " ", h("small.muted", chart.detail)), areas[index])));
  const axis = { stroke: color, font: `11px ${fontFamily}`, ticks: { show: false } };
  plots = charts.map((chart, index) => chart.series.length === 0 ? fill(areas[index], h("p.muted", "No data")) : new uPlot({
    width: areas[index].clientWidth,
    height: 130,
    cursor: { y: false, drag: { x: false }, sync: { key: "time" } },
    scales: { y: { range: (_, min, max) => [0, Math.max(max * 1.15, 2)] } },
    axes: [
      { ...axis, size: 26, gap: 10, space: 70, grid: { show: false }, values: (_, ticks) => ticks.map((tick) => clock(tick, ticks[1] - ticks[0] < 60)) },
      { ...axis, size: 60, space: 22, grid: { stroke: "#8883", width: 1 }, values: (_, ticks) => ticks.map((tick) => amount(tick, chart.unit)) },
    ],
    series: [{}, ...chart.series.map(({ region }) => ({
      label: region,
      stroke: COLORS.at(regions.indexOf(region) % COLORS.length),
      width: 1.5,
      // Without them, a value between two gaps would be invisible.
      points: { show: true, size: 2 },
      // Without a cursor the legend has the newest value. The last interval may not have one yet.
      value: (plot, value, series, at) => amount(at == null ? plot.data[series]?.at(-1) ?? plot.data[series]?.at(-2) : value, chart.unit) ?? "–",
    }))],
  }, data(chart), areas[index]));
}

// Requests

function showOutdated(title, reason) {
  $("content").className = "outdated";
  const age = overview ? ` The data below is from ${clock(overview.generated_unix)}.` : "";
  showVerdict({ level: "unknown", title, detail: reason + age });
}

async function refresh() {
  try {
    overview = await get("overview.json");
    render();
    await loadSession();
  } catch (error) {
    if (error.status !== 401) return showOutdated("Unknown: this node does not respond", `${error.message}. Open the page of another node.`);
    overview = null;
    $("content").hidden = true;
    showOutdated("Log in to see the status", "From another machine, only operators can read it.");
    await loadSession();
  }
}

/** A hidden tab stops polling, to avoid traffic between regions, and marks its data as outdated. */
async function poll() {
  for (;;) {
    if (document.hidden) {
      showOutdated("Paused", "The page updates while it is visible.");
      await new Promise((resume) => document.addEventListener("visibilitychange", resume, { once: true }));
    }
    await refresh();
    await new Promise((resume) => setTimeout(resume, REFRESH_MS));
  }
}

// Logging in

async function loadSession() {
  await fetchSession();
  const hasCertificate = session.operator && !sessionStorage.token;
  $("account").disabled = hasCertificate;
  fill($("account"), hasCertificate ? session.name ?? "Operator" : session.operator ? "Log out" : "Log in");
}

/** Asks for a token unless the user is an operator. Resolves to whether they are one. */
async function logIn() {
  await loadSession();
  if (session.operator) return true;
  fill($("local-token"), localTokenHint());
  fill($("login-error"));
  $("login").showModal();
  await new Promise((resume) => ($("login").onclose = resume));
  $("token").value = "";
  return session.operator;
}

$("login-form").onsubmit = async (event) => {
  event.preventDefault();
  try {
    await logInAsOperator($("token").value.trim());
    await loadSession();
    $("login").close();
    refresh();
  } catch (error) {
    fill($("login-error"), error.message);
  }
};

// Operations

const STEP_LEVELS = new Map([["warning", "warning"], ["rolled back", "warning"], ["not checked", "notice"]]);
let isRunning = false;

function showOutcome(level, text) {
  $("outcome").className = text && `status colored ${level}`;
  fill($("outcome"), withCode(text));
}

/** Opens the dialog of an operation that `node` has to run. Resolves to whether it can start here. */
async function openOperation(title, description, node, line) {
  const isHere = node === overview.node;
  if (isHere && !isRunning && !(await logIn())) return false;
  if (isRunning) return $("operation").showModal();
  const page = overview.regions.flatMap((region) => region.nodes).find(({ name }) => name === node)?.page;
  fill($("operation-title"), title);
  fill($("introduction"), h("p", description), !isHere && [
    h("p", "Start it from ", h(page ? "a" : "strong", page && { href: page }, `the status page of ${node}`), ", or run this on that node:"),
    command(line)]);
  fill($("steps"));
  showOutcome("unknown", "");
  $("confirmation").hidden = $("start").hidden = true;
  $("operation").showModal();
  return isHere;
}

/** Offers a button that runs `path`. If `word` is given, the operator must type it first. */
function offerAction(label, path, word = "") {
  fill($("start"), label);
  fill($("confirm-label"), `Type ${word} to confirm`);
  $("confirmation").hidden = !word;
  Object.assign($("start"), { hidden: false, disabled: Boolean(word), value: path });
  Object.assign($("confirm"), { value: "", oninput: () => ($("start").disabled = $("confirm").value !== word) });
  $(word ? "confirm" : "start").focus();
}

$("confirm-form").onsubmit = (event) => {
  event.preventDefault();
  $("confirmation").hidden = $("start").hidden = $("start").disabled = true;
  $("close").focus();
  run($("start").value);
};

/** Starts an action and shows its progress. Resolves to whether it succeeded. */
async function run(path) {
  isRunning = true;
  fill($("steps"));
  showOutcome("notice", "Running… Closing this dialog does not stop it.");
  let last = {};
  try {
    for await (last of jsonLines(await request(path, { method: "POST" }))) {
      if (last.line !== "step") continue;
      const level = STEP_LEVELS.get(last.text.split(":")[0]) ?? "ok";
      $("steps").append(h("li", h(`span.status.${level}`, withCode(last.text)), h("small.muted", amount(last.elapsed_ms))));
      $("outcome").scrollIntoView({ block: "nearest" });
    }
  } catch (error) {
    // Other statuses may come from a proxy, after the action has started.
    if (error.status < 500 && !error.isLost) last = { line: "failed", why: error.message, what_to_do: "Nothing was started" };
  }
  if (last.line === "done") showOutcome("ok", last.text + (last.pause_ms == null ? "" : `; writes waited ${amount(last.pause_ms)}`));
  else if (last.line === "failed") showOutcome("critical", `${last.why}. ${last.what_to_do}`);
  else showOutcome("unknown", "The connection ended, so the outcome is unknown. Check the status before you retry.");
  isRunning = false;
  if (!$("operation").open) $("operation").showModal();
  return last.line === "done";
}

const switchoverPath = (region) => `move?switchover&to=${encodeURIComponent(region)}`;

Object.assign(ACTIONS, {
  async check(region) {
    const opened = openOperation(`Check a switchover to ${region}`, "The checks change nothing.",
      overview.home_hub, `meridian move switchover --to ${region} --dry-run` + overview.home_hub_option);
    if (await opened) run(`${switchoverPath(region)}&dry_run`);
  },
  async switchover(region) {
    const opened = openOperation(`Switch over from ${overview.home} to ${region}`,
      `Writes pause briefly in all regions, and none is lost. Region ${overview.home} becomes a standby.`,
      overview.home_hub, `meridian move switchover --to ${region}` + overview.home_hub_option);
    if ((await opened) && (await run(`${switchoverPath(region)}&dry_run`))) offerAction(`Switch over to ${region}`, switchoverPath(region), region);
  },
  async account() {
    if (!session.operator) return logIn();
    forgetLogin();
    await loadSession();
    refresh();
  },
  close: (_, source) => source.closest("dialog").close(),
});

addEventListener("resize", drawCharts);
matchMedia("(prefers-color-scheme: dark)").onchange = drawCharts;
addEventListener("themechange", drawCharts);
loadSession();
poll();
