// Runs three sites on loopback, set up with `init` and `join`. Each site has one etcd member and a gateway; eu has two hubs.

import { execFileSync, spawn } from "node:child_process";
import { randomInt, randomUUID } from "node:crypto";
import { once } from "node:events";
import { appendFileSync, mkdtempSync, openSync, readFileSync, readdirSync, rmSync, writeFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import { tmpdir } from "node:os";
import { json } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";

const REGIONS = ["us", "eu", "ap"];
const MACHINES = ["etcd", "hub-1", "hub-2", "gateway"];
const HUBS = ["us/hub-1", "eu/hub-1", "eu/hub-2", "ap/hub-1"];
const GATEWAYS = ["us/gateway", "eu/gateway", "ap/gateway"];

const directory = mkdtempSync(`${tmpdir()}/meridian-browser-`);
const network = randomInt(100, 250);
const processes = new Map();

export const token = randomUUID();

function ip(machine) {
  const [region, name] = machine.split("/");
  return `127.${network}.${REGIONS.indexOf(region)}.${MACHINES.indexOf(name) + 1}`;
}

export const admin = (node) => `http://${ip(node)}:19379`;
export const meridian = (...args) => execFileSync(process.env.MERIDIAN, args, { cwd: directory, encoding: "utf8" });

/** Calls `put`, `range` or `deleterange` of etcd's JSON API. The other `fields` are also bytes. */
export async function call(machine, method, key, fields = {}) {
  const encoded = Object.entries({ key, ...fields }).map(([name, bytes]) => [name, Buffer.from(bytes).toString("base64")]);
  const [ca, cert, identity] = ["ca.crt", "client.crt", "client.key"].map((name) => readFileSync(`${directory}/client/${name}`));
  const options = { host: ip(machine), port: 2379, path: `/v3/kv/${method}`, method: "POST", ca, cert, key: identity, signal: AbortSignal.timeout(10_000) };
  const request = (machine.endsWith("/etcd") ? http : https).request(options).end(JSON.stringify(Object.fromEntries(encoded)));
  return json((await once(request, "response"))[0]);
}

/** Sends a signal to every machine whose name starts with `prefix`, or to all members of the "arbiter". */
export function signal(prefix, name = "SIGKILL") {
  for (const [machine, child] of processes) if (machine.startsWith(prefix)) child.kill(name);
  if (prefix !== "arbiter") return;
  // The sites' clusters are external, so the nodes have no other children.
  const nodes = HUBS.map((hub) => processes.get(hub).pid);
  for (const pid of readdirSync("/proc").map(Number).filter(Boolean)) {
    try {
      if (nodes.includes(Number(readFileSync(`/proc/${pid}/status`, "utf8").match(/^PPid:\s*(\d+)/m)[1]))) process.kill(pid, name);
    } catch (error) {
      if (!["ENOENT", "ESRCH"].includes(error.code)) throw error;
    }
  }
}

function launch(machine, program, ...args) {
  const log = openSync(`${directory}/${machine.replace("/", "-")}.log`, "a");
  const env = { ...process.env, MERIDIAN__ADMIN__TOKEN_FILE: `${directory}/tokens` };
  const child = spawn(program, args, { cwd: directory, env, stdio: ["ignore", log, log] });
  child.unref();
  processes.set(machine, child);
}

function setUp(node) {
  const [region, name] = node.split("/");
  const isHub = HUBS.includes(node);
  const invite = () => JSON.parse(meridian("token", `--dir=${HUBS[0]}`, isHub ? "--site" : "--gateway", region, "--json")).tokens[0].token;
  const command = node === HUBS[0] ? ["init", `--region=${region}`] : ["join", invite()];
  if (isHub) command.push(`--endpoints=http://${ip(`${region}/etcd`)}:2379`);
  meridian(...command, `--dir=${node}`, `--name=${name}`, `--address=${ip(node)}`);
  if (isHub) appendFileSync(`${directory}/${node}/meridian.toml`, '[move]\nmax_pause = "15s"\nhome_lease = "15s"\nstandby_timeout = "5s"\n');
  launch(node, process.env.MERIDIAN, "run", `--dir=${node}`);
}

/** Starts everything, with some client traffic. Returns a function that ends the traffic; the rest stops at exit. */
export function start() {
  for (const name of ["SIGINT", "SIGTERM"]) process.on(name, () => process.exit(130));
  process.on("exit", (code) => {
    signal("");
    if (code === 0) rmSync(directory, { recursive: true, maxRetries: 3 });
    else console.error(`The logs are in ${directory}`);
  });
  writeFileSync(`${directory}/tokens`, token, { mode: 0o600 });
  for (const region of REGIONS) {
    const [client, peer] = [2379, 2380].map((port) => `http://${ip(`${region}/etcd`)}:${port}`);
    launch(`${region}/etcd`, "etcd", `--name=${region}`, `--initial-cluster=${region}=${peer}`, "--max-request-bytes=1577000",
      `--listen-client-urls=${client}`, `--advertise-client-urls=${client}`, `--listen-peer-urls=${peer}`, `--initial-advertise-peer-urls=${peer}`);
    execFileSync("etcdctl", [`--endpoints=${client}`, "--dial-timeout=60s", "--command-timeout=60s", "get", "key"], { stdio: "ignore" });
  }
  [...HUBS, ...GATEWAYS].forEach(setUp);
  meridian("credentials", "client", `--dir=${HUBS[0]}`, "--out=client");
  // These calls only fill the charts, and fail during outages.
  let isStopped = false;
  GATEWAYS.forEach(async (gateway, index) => {
    for (let count = 0; !isStopped; count++) {
      await call(gateway, count % 3 ? "range" : "put", "key").catch(() => {});
      await sleep(150 * (index + 1));
    }
  });
  return () => (isStopped = true);
}
