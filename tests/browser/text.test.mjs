// How the data page converts, checks and formats text, and its file formats. These tests need neither a browser nor a node.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { runInThisContext } from "node:vm";
import * as consul from "../../gateway/consul/page/files.mjs";
import * as nacos from "../../gateway/nacos/page/files.mjs";

const BYTES_MAX = 1 << 20;

// The libraries add themselves to the global object under its name in a browser.
globalThis.self = globalThis;
for (const file of ["vendor/diff.min.js", "vendor/fflate.js", "vendor/js-yaml.umd.min.js", "text.js"]) {
  runInThisContext(readFileSync(new URL(`../../app/admin/page/${file}`, import.meta.url), "utf8"));
}

test("each line keeps its ending, and a new line gets that of the line before it", () => {
  for (const [stored, edited, expected] of [
    ["a\\x0d\nb\\x0d\n", "a\nb\n", "a\r\nb\r\n"],
    ["a\\x0d\nb", "new\na\nb\nc", "new\r\na\r\nb\r\nc"],
    ["a\\x0d\nb\nc\\x0d\nd\n", "a\nb\nc\nd\n", "a\r\nb\nc\r\nd\n"],
    ["a\\x0d\nb\nc\\x0d\nd\n", "a\nB\nC\nnew\nd\n", "a\r\nB\nC\r\nnew\r\nd\n"],
    ["a\\x0d\nb\nc\\x0d\n", "b\nc\n", "b\nc\r\n"],
    ["\\xef\\xbb\\xbfa\\x09\\\\x0d\\x0d\n", "a\t\\x0d\n", "\ufeffa\t\\x0d\r\n"],
  ]) {
    const opened = openContent({ text: stored, escaped: true });
    assert.deepEqual(restoreContent(opened, edited), { text: expected, escaped: false });
  }
});

test("a value with other hidden bytes stays escaped", () => {
  for (const text of ["a\\x0db", "a\\x0d", "a\\x0d\\x0d\n", "\\xff\\\\", "a\\xef\\xbb\\xbf", "\\xe2\\x80\\xae"]) {
    const opened = openContent({ text, escaped: true });
    assert.deepEqual(restoreContent(opened, opened.text), { text, escaped: true });
  }
});

test("the checks accept valid text, and name the line of a mistake", () => {
  for (const [check, text, line] of [
    [checkYaml, "a: &base {x: 1}\nb:\n  <<: *base\n---\nc: ${PORT:80}\n", undefined],
    [checkYaml, "a: !!binary aGk=\nb: !!set {x, y}\nc: !!omap [x: 1]\nd: !!pairs [x: 1, x: 2]\n", undefined],
    [checkYaml, "a: 1\nb: c: d\n", 2],
    [checkYaml, "a: 1\nb: 2\na: 3\n", 3],
    [checkYaml, "a:\n\tb: 1\n", 2],
    [checkJson, '{"a": [1]}', undefined],
    [checkJson, '{\n"a": 1,\n}', 3],
    [checkProperties, "# c:\\users\na=1,\\\n  a\nb c\nd:\npath=c:\\\\users\\u0041\n", undefined],
    [checkProperties, "a=1\npath=c:\\users\n", 2],
    [checkProperties, "a=1\nb\n", 2],
    [checkProperties, "a=1\nb=2\na = 3\n", 3],
  ]) {
    assert.equal(check(text)?.line, line, text);
  }
});

test("formatting JSON changes only white space", () => {
  const text = '{"2":1.10,"1":[12345678901234567890,{ },[]],"1":"\\u0041 \\" {,:\\\\"}\n';
  const expected = '{\n  "2": 1.10,\n  "1": [\n    12345678901234567890,\n    {},\n    []\n  ],\n  "1": "\\u0041 \\" {,:\\\\"\n}\n';
  assert.equal(formatJson(text), expected);
  assert.equal(formatJson(expected), expected);
});

test("the syntax follows the type, then the extension, then the text", () => {
  for (const [key, label, text, expected] of [
    ["a.json", "yaml, for 10.0.0.1", "", "yaml"],
    ["a.yml@beta", "text", "", "yaml"],
    ["a", "", '{"broken', "json"],
    ["a", "", "# comment\na.b=1\nc=2", "properties"],
    ["a", "", "a:\n  b: 1", "yaml"],
    ["a.constructor", "", "http://host", "text"],
  ]) {
    assert.equal(guessSyntax(key, label, text), expected, key);
  }
});

const bytesOf = (text) => Uint8Array.from(Buffer.from(text, "latin1"));

test("any bytes survive as a content", () => {
  for (const text of ["", "a\r\n\\x41\t", "\xff\x00\\\n\\x", "\xef\xbb\xbf\xc3\xa9\r", "\xe2\x80\xae\\\\"]) {
    const content = bytesToContent(bytesOf(text));
    assert.deepEqual(contentToBytes(content), bytesOf(text));
    assert.doesNotMatch(content.text, /[\0\u202e]/);
  }
});

test("a file of consul kv export is read and written again without a change", () => {
  const text = '[\n\t{\n\t\t"key": "a/\\"1\\"",\n\t\t"flags": 18446744073709551615,\n\t\t"value": "/wA="\n\t}\n]\n';
  const { entries } = consul.read(bytesOf(text));
  assert.deepEqual(entries, [{ name: 'a/"1"', attribute: "18446744073709551615", bytes: bytesOf("\xff\x00") }]);
  assert.deepEqual(consul.write(entries).bytes, bytesOf(text));
  for (const invalid of ["{}", '[{"key": "a"}]', '[{"key": "a", "flags": -1, "value": ""}]']) {
    assert.throws(() => consul.read(bytesOf(invalid)), /consul kv export/);
  }
});

test("a ZIP file of Nacos keeps descriptions, applications and tags, in both layouts", () => {
  const descriptionsIn = (bytes) => nacos.read(bytes, "dev/", BYTES_MAX).entries.map(({ descriptions }) => descriptions);
  const descriptions = { appName: "shop", configTags: "a,b", desc: "Preise: 1.10\nin €" };
  const exported = nacos.write([{ name: "dev/SHOP/a.b.yaml", bytes: bytesOf("a: 1"), attribute: "yaml", descriptions }], BYTES_MAX);
  assert.deepEqual(descriptionsIn(exported.bytes), [descriptions]);
  const older = { "SHOP/a.b.yaml": bytesOf("a: 1"), "SHOP/c": bytesOf("x"), ".meta.yml": bytesOf("SHOP.a.b~yaml.app=shop\r\n") };
  assert.deepEqual(descriptionsIn(fflate.zipSync(older)), [{ appName: "shop" }, {}]);
});

test("a ZIP file of Nacos is read into a namespace, and written in the same layout", () => {
  const metadata = "metadata:\n- appName: ''\n  dataId: 1.10\n  desc: null\n  group: SHOP\n  type: yaml\n";
  const files = { "SHOP/": bytesOf(""), "SHOP/1.10": bytesOf("a: 1"), "SHOP/untyped": bytesOf("x"), "a/b/c": bytesOf("x"), ".metadata.yml": bytesOf(metadata) };
  const { entries, skipped } = nacos.read(fflate.zipSync(files), "dev/ignored", BYTES_MAX);
  assert.deepEqual(entries.map(({ name, attribute }) => [name, attribute]), [["dev/SHOP/1.10", "yaml"], ["dev/SHOP/untyped", null]]);
  assert.deepEqual(skipped.map(({ name }) => name), ["a/b/c"]);

  const unfit = ["dev/SHOP/1.10@beta", "dev/../.profile", "dev/./x", "dev/SHOP/.."].map((name) => ({ ...entries[0], name }));
  const exported = nacos.write([entries[0], ...unfit], BYTES_MAX);
  assert.equal(exported.skipped.length, unfit.length);
  const written = fflate.unzipSync(exported.bytes);
  assert.deepEqual(Object.keys(written), ["SHOP/1.10", ".metadata.yml"]);
  assert.deepEqual(jsyaml.load(Buffer.from(written[".metadata.yml"]).toString()), { metadata: [{ dataId: "1.10", group: "SHOP", type: "yaml" }] });
  assert.throws(() => nacos.write([...entries, { ...entries[0], name: "prod/SHOP/a" }], BYTES_MAX), /one namespace/);

  // An export is refused exactly if its import would be.
  const unpackedBytes = Object.values(written).reduce((sum, { length }) => sum + length, 0);
  assert.equal(nacos.read(nacos.write([entries[0]], unpackedBytes).bytes, "dev/", unpackedBytes).entries.length, 1);
  assert.throws(() => nacos.write([entries[0]], unpackedBytes - 1), /would unpack/);
  assert.throws(() => nacos.read(exported.bytes, "dev/", unpackedBytes - 1), /unpacks/);
});
