// Fills a store with many keys.

import { consul } from "./clients.mjs";

export const STORE_KEYS = 100_000;

/** Consul's limit. */
const KEYS_PER_TRANSACTION = 64;
const WRITERS = 4;

export const numbered = (folder, count) => Array.from({ length: count }, (_, number) => `${folder}${String(number).padStart(6, "0")}`);

/** Writes Consul keys. Each has its own name as its value. */
export async function putAll(node, keys) {
  const left = [...keys];
  await Promise.all(Array.from({ length: WRITERS }, async () => {
    while (left.length > 0) {
      const operations = left.splice(-KEYS_PER_TRANSACTION).map((Key) => ({ KV: { Verb: "set", Key, Value: btoa(Key) } }));
      await consul(node).send("PUT", "txn", JSON.stringify(operations));
    }
  }));
}
