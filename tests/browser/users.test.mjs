// A developer with an etcd user, in Chromium.

import { execFileSync } from "node:child_process";
import { after, test } from "node:test";
import { see } from "./browser.mjs";
import { checkDeveloper, logIn, openLogin } from "./data.mjs";
import { etcdctlOptions, ready, start } from "./installation.mjs";

const NODE = "us/hub-1";

after(start([NODE]));
await ready(NODE);

const etcdctl = (line) => execFileSync("etcdctl", [...etcdctlOptions(NODE), ...line.split(" ")], { encoding: "utf8" });

test("a developer with an etcd user sees and changes only what it allows", async () => {
  for (const folder of ["own", "shared", "foreign"]) etcdctl(`put ${folder}/app ${folder}`);
  [
    "user add root:secret",
    "user add ann:secret",
    "role add ann",
    "role grant-permission ann readwrite own/ --prefix",
    "role grant-permission ann read shared/ --prefix",
    "user grant-role ann ann",
    "auth enable",
  ].forEach((line) => etcdctl(line));
  const page = await openLogin(NODE);
  await logIn(page, "etcd user", "wrong", "ann");
  await see(page, "#login-error", "authentication failed");
  await logIn(page, "etcd user", "secret", "ann");
  await checkDeveloper(page, { get: (key) => etcdctl(`get ${key} --print-value-only --user=root:secret`).trim() }, "etcd");
});
