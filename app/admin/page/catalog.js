// Shows the services and prepared queries, and changes instances. It uses the functions of keys.js.
"use strict";

const HEALTH_LEVELS = { passing: "ok", warning: "warning", critical: "critical" };

const healthCell = (counts) => counts && Object.entries(HEALTH_LEVELS).map(([status, level]) =>
  counts[status] > 0 && h(`div.status.${level}`, `${counts[status]} ${status}`));

function catalogSummary(lines) {
  const regions = [...new Set(lines.service.flatMap((service) => service.regions.map(([region]) => region)))].sort();
  const rows = lines.service.map((service) => {
    const health = new Map(service.regions);
    return [viewLink("service", service.name), ...regions.map((region) => healthCell(health.get(region)))];
  });
  return ["Services ", more(lines), rows.length ? table(["Service", ...regions], rows) : h("p", "There are none."),
    lines.query.length > 0 && table(["Prepared query"], lines.query.map(({ name, template }) => [viewLink("query", name, h("code", name, template && "*"))]))];
}

function serviceInstances(lines) {
  const rows = lines.instance.map((instance) => {
    const { region, node, id, address, status, failing, tags, metadata, offline } = instance;
    return [
      [h(`div.status.${HEALTH_LEVELS[status]}`, offline ? "offline" : status), !offline && h("small.muted", failing.join(", "))],
      region,
      [h("div", node), h("small.muted", id)],
      address,
      h("div.buttons", tags.map((tag) => h("span.badge", tag))),
      metadata.map(([name, value]) => h("div", h("code", `${name}=${value}`))),
      instance.changeable ? instanceControls(instance) : instance.weight,
    ];
  });
  return ["Service ",
    rows.length ? table(["Health", "Region", "Node and ID", "Address", "Tags", "Metadata", "Weight"], rows) : h("p", "It has no instance."),
    lines.last.more && h("p.muted", "These are the least healthy instances. There are more.")];
}

function instanceControls({ id, address, weight, offline }) {
  const field = h("input.weight", { type: "number", min: 0, step: "any", value: weight, "aria-label": "Weight" });
  const change = async (values, outcome) => {
    if (!(await askKeys({ command: { instance: { id, ...values } } }))) return;
    await showKeys(view);
    showKeysOutcome("ok", `${address} ${outcome}.`);
  };
  const setWeight = () => {
    if (Number.isNaN(field.valueAsNumber)) return showKeysOutcome("critical", "The weight must be a number.");
    return change({ weight: field.valueAsNumber }, `has the weight ${field.valueAsNumber}`);
  };
  const toggle = () => change({ offline: !offline }, offline ? "is online" : "is offline");
  return h("div.buttons", field, confirmButton("Set", setWeight, ""), confirmButton(offline ? "Bring online" : "Take offline", toggle, ""));
}

function queryAnswers({ answer }) {
  const name = h("input", { "aria-label": "Query name", value: view.key, autocapitalize: "off", spellcheck: false });
  const rows = answer.map(({ region, instances, count, error }) => [region, count === 0 ? h("div.status.critical", error ?? "No healthy instance") : [
    instances.map((one) => h(`div.status.${HEALTH_LEVELS[one.status]}`, `${one.address} in ${one.region} `, h("small.muted", one.node))),
    count > instances.length && h("small.muted", `and ${count - instances.length} more`)]]);
  return ["Query ", h("div.row", name, link("Run", () => openView("query", name.value))), table(["A client in", "Gets"], rows),
    h("p.muted", "This node computes all answers, without ACLs. A region that is cut off answers from its own data.")];
}
