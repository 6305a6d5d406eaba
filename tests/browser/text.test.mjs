// How the data page converts, checks and formats text. These tests need neither a browser nor a node.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { runInThisContext } from "node:vm";

for (const file of ["vendor/diff.min.js", "vendor/js-yaml.umd.min.js", "text.js"]) {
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
