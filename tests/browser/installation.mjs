// Runs an installation on loopback, set up with `init` and `join`. A site in eu has an external etcd.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { randomInt, randomUUID } from "node:crypto";
import { once } from "node:events";
import { appendFileSync, mkdtempSync, openSync, readFileSync, readdirSync, rmSync, writeFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import { tmpdir } from "node:os";
import { text } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";

const REGIONS = ["us", "eu", "ap"];
const MACHINES = ["etcd", "hub-1", "hub-2", "hub-3", "gateway", "witness"];
const FIRST = "us/hub-1";

export const directory = mkdtempSync(`${tmpdir()}/meridian-browser-`);
const network = randomInt(100, 250);
const processes = new Map();

export const token = randomUUID();

export function ip(machine) {
  const [region, name] = machine.split("/");
  return `127.${network}.${REGIONS.indexOf(region)}.${MACHINES.indexOf(name) + 1}`;
}

export const admin = (node) => `http://${ip(node)}:19379`;
export const meridian = (...args) => execFileSync(process.env.MERIDIAN, args, { cwd: directory, encoding: "utf8" });

export const etcdctlOptions = (node) =>
  [`--endpoints=https://${ip(node)}:2379`, ...[["cacert", "ca.crt"], ["cert", "client.crt"], ["key", "client.key"]].map(([option, file]) => `--${option}=${directory}/client/${file}`)];

/** Returns the options for a TLS connection to `machine`, with the client's certificate. */
export function clientOptions(machine) {
  const [ca, cert, key] = ["ca.crt", "client.crt", "client.key"].map((name) => readFileSync(`${directory}/client/${name}`));
  return { host: ip(machine), ca, cert, key };
}

async function respond(machine, port, method, path, body, headers) {
  const options = { ...clientOptions(machine), port, path, method, headers, signal: AbortSignal.timeout(30_000) };
  const request = (machine.endsWith("/etcd") ? http : https).request(options).end(body);
  const [response] = await once(request, "response");
  return { status: response.statusCode, body: await text(response) };
}

/** Sends JSON to a port of `machine`, and returns the JSON of the response. */
export async function send(machine, port, method, path, body) {
  return JSON.parse((await respond(machine, port, method, path, JSON.stringify(body))).body);
}

/** Sends a request that must succeed to a port of `machine`, and returns the text of the response. */
export async function exchange(machine, port, method, path, body, headers) {
  const response = await respond(machine, port, method, path, body, headers);
  assert(response.status === 200, `${method} ${path}: ${response.status} ${response.body}`);
  return response.body;
}

export async function eventually(check) {
  for (const deadline = Date.now() + 60_000; !(await check()); await sleep(200)) assert(Date.now() < deadline, String(check));
}

/** Waits until a node accepts writes. */
export async function ready(node) {
  await eventually(() => fetch(`${admin(node)}/readyz`).then((response) => response.ok, () => false));
  await eventually(() => call(node, "put", "key").then((response) => response.header, () => false));
}

/** Calls `put`, `range` or `deleterange` of etcd's JSON API. The other `fields` are also bytes. */
export async function call(machine, method, key, fields = {}) {
  const encoded = Object.entries({ key, ...fields }).map(([name, bytes]) => [name, Buffer.from(bytes).toString("base64")]);
  return send(machine, 2379, "POST", `/v3/kv/${method}`, Object.fromEntries(encoded));
}

/** Sends a signal to every machine whose name starts with `prefix`, or to all members of the "arbiter". */
export function signal(prefix, name = "SIGKILL") {
  for (const [machine, child] of processes) if (machine.startsWith(prefix)) child.kill(name);
  if (prefix !== "arbiter") return;
  for (const pid of readdirSync("/proc").map(Number).filter(Boolean)) {
    try {
      const words = readFileSync(`/proc/${pid}/cmdline`, "utf8").split("\0");
      if (words.some((word) => word.startsWith(`${directory}/`) && word.endsWith("/etcd/arbiter/data"))) process.kill(pid, name);
    } catch (error) {
      if (!["ENOENT", "ESRCH"].includes(error.code)) throw error;
    }
  }
}

function launch(machine, program, ...args) {
  const log = openSync(`${directory}/${machine.replace("/", "-")}.log`, "a");
  const env = { ...process.env, MERIDIAN__ADMIN__TOKEN_FILE: `${directory}/tokens`, MERIDIAN__ADMIN__ALLOW_DEVELOPERS: "true" };
  const child = spawn(program, args, { cwd: directory, env, stdio: ["ignore", log, log] });
  child.unref();
  processes.set(machine, child);
}

export const run = (node) => launch(node, process.env.MERIDIAN, "run", `--dir=${node}`);

function setUp(node, settings) {
  const [region, name] = node.split("/");
  const isHub = name.startsWith("hub");
  const invite = () => JSON.parse(meridian("token", `--dir=${FIRST}`, isHub ? "--site" : `--${name}`, region, "--json")).tokens[0].token;
  const command = node === FIRST ? ["init", `--region=${region}`] : ["join", invite()];
  if (isHub && region === "eu") command.push(`--endpoints=http://${ip(`${region}/etcd`)}:2379`);
  meridian(...command, `--dir=${node}`, `--name=${name}`, `--address=${ip(node)}`);
  if (isHub) appendFileSync(`${directory}/${node}/meridian.toml`, '[move]\nmax_pause = "15s"\nhome_lease = "15s"\nstandby_timeout = "5s"\n');
  if (node === FIRST && settings.length > 0) meridian("config", "set", `--dir=${node}`, ...settings);
  run(node);
}

/** Starts everything, with some client traffic. Returns a function that ends the traffic; the rest stops at exit. */
export function start(nodes, settings = []) {
  for (const name of ["SIGINT", "SIGTERM"]) process.on(name, () => process.exit(130));
  process.on("exit", (code) => {
    signal("");
    if (code === 0) rmSync(directory, { recursive: true, maxRetries: 3 });
    else console.error(`The logs are in ${directory}`);
  });
  writeFileSync(`${directory}/tokens`, token, { mode: 0o600 });
  if (nodes.includes("eu/hub-1")) {
    const region = "eu";
    const [client, peer] = [2379, 2380].map((port) => `http://${ip(`${region}/etcd`)}:${port}`);
    launch(`${region}/etcd`, "etcd", `--name=${region}`, `--initial-cluster=${region}=${peer}`, "--max-request-bytes=1577000",
      `--listen-client-urls=${client}`, `--advertise-client-urls=${client}`, `--listen-peer-urls=${peer}`, `--initial-advertise-peer-urls=${peer}`);
    execFileSync("etcdctl", [`--endpoints=${client}`, "--dial-timeout=60s", "--command-timeout=60s", "get", "key"], { stdio: "ignore" });
  }
  nodes.forEach((node) => setUp(node, settings));
  meridian("credentials", "client", `--dir=${FIRST}`, "--out=client");
  // These calls only fill the charts, and fail during outages.
  let isStopped = false;
  nodes.filter((node) => node.endsWith("gateway")).forEach(async (gateway, index) => {
    for (let count = 0; !isStopped; count++) {
      await call(gateway, count % 3 ? "range" : "put", "key").catch(() => {});
      await sleep(150 * (index + 1));
    }
  });
  return () => (isStopped = true);
}
