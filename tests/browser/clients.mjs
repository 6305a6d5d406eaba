// Reads and writes values through each protocol's own port, so that a test does not check the page against itself.

import assert from "node:assert/strict";
import { once } from "node:events";
import { connect } from "node:tls";
import { call, clientOptions, exchange, token } from "./installation.mjs";

/** The settings for Consul and Nacos with logins. `token` may do everything. */
export const WITH_TOKENS = [
  "gateway.consul.http=:8500",
  "gateway.nacos.listen=:8848",
  "gateway.acl.default_policy=deny",
  `gateway.consul.tokens=${token}`,
];

export const etcd = (node) => ({
  async put(key, value) {
    assert((await call(node, "put", key, { value })).header, `etcd has not stored ${key}`);
  },
  get: async (key) => Buffer.from((await call(node, "range", key)).kvs[0].value, "base64").toString(),
});

export function consul(node) {
  const send = (method, path, body) => exchange(node, 8500, method, `/v1/${path}${path.includes("?") ? "&" : "?"}token=${token}`, body);
  return {
    send,
    /** Returns the secret of a new token with these rules. */
    async addToken(name, rules) {
      await send("PUT", "acl/policy", JSON.stringify({ Name: name, Rules: rules }));
      return JSON.parse(await send("PUT", "acl/token", JSON.stringify({ Policies: [{ Name: name }] }))).SecretID;
    },
    put: (key, value) => send("PUT", `kv/${key}`, value),
    get: (key) => send("GET", `kv/${key}?raw`),
  };
}

export function nacos(node) {
  const accessToken = Buffer.from(token).toString("base64url");
  const send = (method, path, fields, headers) =>
    exchange(node, 8848, method, `/nacos/v1/${path}?${new URLSearchParams({ accessToken, ...fields })}`, undefined, headers);
  const nameOf = (key) => {
    const [tenant, group, dataId] = key.split("/");
    return { tenant, group, dataId };
  };
  return {
    send,
    put: (key, content, fields) => send("POST", "cs/configs", { ...nameOf(key), content, ...fields }),
    get: (key, fields) => send("GET", "cs/configs", { ...nameOf(key), ...fields }),
  };
}

const OPERATIONS = { create: 1, getData: 4, setData: 5 };
const NODE_EXISTS = -110;
const ALL_PERMISSIONS = 31;
const ANY_VERSION = -1;

function integer(value) {
  const bytes = Buffer.alloc(4);
  bytes.writeInt32BE(value);
  return bytes;
}

const withLength = (bytes) => Buffer.concat([integer(Buffer.byteLength(bytes)), Buffer.from(bytes)]);

/** Sends one request in a session of its own. Returns the error code and the rest of the response. */
async function askZooKeeper(node, operation, ...fields) {
  const signal = AbortSignal.timeout(10_000);
  const socket = connect({ ...clientOptions(node), port: 2181 });
  let received = Buffer.alloc(0);
  socket.on("data", (chunk) => (received = Buffer.concat([received, chunk])));
  const roundTrip = async (...parts) => {
    received = Buffer.alloc(0);
    socket.write(withLength(Buffer.concat(parts)));
    while (received.length < 4 || received.length < 4 + received.readInt32BE()) await once(socket, "data", { signal });
    return received.subarray(4);
  };
  try {
    // The protocol's version and the last zxid, the timeout, and then an empty session id and password.
    await roundTrip(Buffer.alloc(12), integer(10_000), Buffer.alloc(8), withLength(Buffer.alloc(16)));
    const response = await roundTrip(integer(1), integer(OPERATIONS[operation]), ...fields);
    return { code: response.readInt32BE(12), body: response.subarray(16) };
  } finally {
    socket.destroy();
  }
}

export const zookeeper = (node) => ({
  async put(path, value) {
    const openToAll = [integer(1), integer(ALL_PERMISSIONS), withLength("world"), withLength("anyone")];
    for (const { index } of `${path}/`.matchAll(/(?<=.)\//g)) {
      const { code } = await askZooKeeper(node, "create", withLength(path.slice(0, index)), withLength(""), ...openToAll, integer(0));
      assert([0, NODE_EXISTS].includes(code), `cannot create ${path}: ${code}`);
    }
    assert.equal((await askZooKeeper(node, "setData", withLength(path), withLength(value), integer(ANY_VERSION))).code, 0);
  },
  async get(path) {
    const { code, body } = await askZooKeeper(node, "getData", withLength(path), Buffer.alloc(1));
    assert.equal(code, 0);
    return body.toString("utf8", 4, 4 + body.readInt32BE());
  },
});
