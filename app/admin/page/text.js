// Converts values to the text in the editor and back, and checks and formats that text. Nothing here uses the document.
//
// A *content* is a value as the node sends it: { text, escaped }. In an escaped one, `\xNN` is a byte and `\\` a backslash.
"use strict";

const BYTE_ORDER_MARK = "\ufeff";
const ESCAPED_BYTE_ORDER_MARK = "\\xef\\xbb\\xbf";
const ESCAPE_SEQUENCE = /\\(\\|x[0-9a-f]{2})/gi;

/** A comparison that takes longer counts everything as changed. */
const DIFF_TIMEOUT_MS = 200;

/** Deeper levels of JSON get no further indentation, which would grow with the square of the depth. */
const INDENTED_LEVELS_MAX = 64;

// Bytes and line endings

/** Returns a content without escape sequences, unless it has other hidden bytes than tabs, CRLF and a byte order mark. */
function simplify(content) {
  if (!content.escaped) return content;
  const hasMark = content.text.startsWith(ESCAPED_BYTE_ORDER_MARK);
  const body = hasMark ? content.text.slice(ESCAPED_BYTE_ORDER_MARK.length) : content.text;
  let isPlain = true;
  const text = body.replace(ESCAPE_SEQUENCE, (sequence, code, offset) => {
    if (code === "\\") return "\\";
    if (code === "x09") return "\t";
    if (code === "x0d" && body[offset + sequence.length] === "\n") return "\r";
    isPlain = false;
    return sequence;
  });
  return isPlain ? { text: (hasMark ? BYTE_ORDER_MARK : "") + text, escaped: false } : content;
}

function contentToBytes({ text, escaped }) {
  const encoder = new TextEncoder();
  if (!escaped) return encoder.encode(text);
  // The parts at odd positions are what follows the backslash of an escape sequence.
  const parts = text.split(ESCAPE_SEQUENCE).map((part, index) =>
    (index % 2 === 0 || part === "\\" ? [...encoder.encode(part)] : [parseInt(part.slice(1), 16)]));
  return Uint8Array.from(parts.flat());
}

/** Returns the text that a content stands for, or null if its bytes are not UTF-8. */
function decodeContent(content) {
  if (!content.escaped) return content.text;
  try {
    return new TextDecoder("utf-8", { fatal: true }).decode(contentToBytes(content));
  } catch {
    return null;
  }
}

/** Escapes a name as the node does, so that it hides nothing from a reader. */
function escapeName(name) {
  return name.replace(/[\\\p{Cc}\p{Cf}\u2028\u2029]/gu, (character) =>
    (character === "\\" ? "\\\\" : Array.from(new TextEncoder().encode(character), escapeByte).join("")));
}

const escapeByte = (byte) => `\\x${byte.toString(16).padStart(2, "0")}`;

function bytesToContent(bytes) {
  let lines;
  try {
    lines = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes).split("\n").map(escapeName);
  } catch {
    lines = [Array.from(bytes, (byte) => (byte < 0x80 ? escapeName(String.fromCharCode(byte)) : escapeByte(byte))).join("")];
  }
  return simplify({ text: lines.join("\n"), escaped: true });
}

/** Separates what the editor shows of a content from what `restoreContent` adds again. */
function openContent(content) {
  const { text, escaped } = simplify(content);
  const mark = text.startsWith(BYTE_ORDER_MARK) ? BYTE_ORDER_MARK : "";
  return {
    text: text.slice(mark.length).replaceAll("\r\n", "\n"),
    escaped,
    mark,
    endings: text.match(/\r?\n/g) ?? [],
  };
}

/** Returns the content for an edited text. A line keeps its ending, and a new line gets that of the line before it. */
function restoreContent(opened, edited) {
  const lines = edited.toWellFormed().split("\n");
  const endings = [];
  const addLine = (oldIndex) => endings.push(opened.endings[oldIndex] ?? endings.at(-1) ?? opened.endings[0] ?? "\n");
  let position = 0;
  for (const { removed, added, same } of compareLines(opened.text.split("\n"), lines)) {
    added.forEach((_, index) => addLine(index < removed.length ? position + index : null));
    position += removed.length;
    same.forEach((_, index) => addLine(position + index));
    position += same.length;
  }
  const text = lines.map((line, index) => (index < lines.length - 1 ? line + endings[index] : line)).join("");
  return { text: opened.mark + text, escaped: opened.escaped };
}

/** Names the line endings of an opened content, unless they are the usual ones. */
function describeEndings({ endings }) {
  if (!endings.includes("\r\n")) return null;
  return endings.includes("\n") ? "Each line keeps its ending, CRLF or LF." : "Lines end with CRLF.";
}

/** Returns the sections of a comparison. Each has `removed` lines, the lines `added` in their place, and then `same` lines. */
function compareLines(before, after) {
  const changes = Diff.diffArrays(before, after, { timeout: DIFF_TIMEOUT_MS });
  if (!changes) return [{ removed: before, added: after, same: [] }];
  const sections = [];
  for (const { removed, added, value } of changes) {
    if (sections.length === 0 || sections.at(-1).same.length > 0) sections.push({ removed: [], added: [], same: [] });
    const kind = removed ? "removed" : added ? "added" : "same";
    sections.at(-1)[kind] = sections.at(-1)[kind].concat(value);
  }
  return sections;
}

// Syntax

/** Each check returns the first problem as { line, message }, or nothing. Lines count from 1, and can be unknown. */
const SYNTAXES = new Map([
  ["text", { label: "Text", mode: null }],
  ["yaml", { label: "YAML", mode: "yaml", check: checkYaml }],
  ["json", { label: "JSON", mode: "application/json", check: checkJson }],
  ["properties", { label: "Properties", mode: "properties", check: checkProperties }],
  ["toml", { label: "TOML", mode: "toml" }],
  ["xml", { label: "XML", mode: "xml" }],
  ["html", { label: "HTML", mode: "text/html" }],
]);

/** Chooses a syntax by the type in a value's label, or else by the extension of its key, or else by its text. */
function guessSyntax(key, label, text) {
  const extension = key.match(/\.(\w+)(@[^/]*)?$/)?.[1].toLowerCase();
  const names = [label.split(",")[0], extension === "yml" ? "yaml" : extension];
  const named = names.find((name) => name !== "text" && SYNTAXES.has(name));
  if (named) return named;
  if (/^\s*(\{\s*"|\[\s*[{"])/.test(text)) return "json";
  const lines = text.split("\n").filter((line) => /^\s*[^\s#]/.test(line));
  if (lines.length < 2) return "text";
  if (lines.every((line) => /^[\w.[\]-]+ ?=/.test(line))) return "properties";
  return /^(---|[\w.-]+:( |$))/.test(lines[0]) ? "yaml" : "text";
}

/** Like `guessSyntax`, for a content. One invisible character escapes a whole text, which still has its syntax. */
function guessContentSyntax(key, label, content) {
  const text = decodeContent(content);
  return text === null ? "text" : guessSyntax(key, label, text);
}

/** Returns the first mistake in a content, if the syntax has a check. */
function checkContent(syntax, content) {
  const { check } = SYNTAXES.get(syntax);
  if (!check) return undefined;
  const text = decodeContent(content);
  return text === null ? { line: null, message: "its bytes are not UTF-8" } : check(text);
}

function checkYaml(text) {
  try {
    const { mergeTag, realMapTag, binaryTag, setTag, omapTag, pairsTag } = jsyaml;
    jsyaml.loadAll(text, { schema: jsyaml.CORE_SCHEMA.withTags(mergeTag, realMapTag, binaryTag, setTag, omapTag, pairsTag) });
  } catch (error) {
    return { line: error.mark ? error.mark.line + 1 : null, message: error.reason ?? error.message };
  }
}

function checkJson(text) {
  try {
    JSON.parse(text);
  } catch ({ message }) {
    const place = message.match(/ at position (\d+).*$/);
    if (!place) return { line: null, message };
    return { line: text.slice(0, Number(place[1])).split("\n").length, message: message.slice(0, place.index) };
  }
}

/** Java rejects only a broken Unicode escape. A repeated name or a missing separator is legal, but rarely intended. */
function checkProperties(text) {
  const firstLines = new Map();
  let isContinued = false;
  for (const [index, whole] of text.split("\n").entries()) {
    const line = index + 1;
    const entry = whole.trimStart();
    const startsEntry = !isContinued;
    if (startsEntry && /^([#!]|$)/.test(entry)) continue;
    const withoutBackslashes = entry.replaceAll("\\\\", "");
    isContinued = withoutBackslashes.endsWith("\\");
    if (/\\u(?![0-9a-fA-F]{4})/.test(withoutBackslashes)) {
      return { line, message: "\\u needs four hexadecimal digits. Write a backslash as \\\\" };
    }
    if (!startsEntry) continue;
    const [name] = entry.match(/^(\\.|[^\\\s=:])*/);
    if (!isContinued && name === entry.trimEnd()) return { line, message: "the line has no = between a name and a value" };
    if (firstLines.has(name)) return { line, message: `${name} is already set in line ${firstLines.get(name)}` };
    firstLines.set(name, line);
  }
}

/** Indents valid JSON. It changes only white space, because parsing would round large numbers and reorder names. */
function formatJson(text) {
  const tokens = text.match(/"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:]+/g);
  let depth = 0;
  const newLine = () => `\n${"  ".repeat(Math.min(depth, INDENTED_LEVELS_MAX))}`;
  const parts = tokens.map((token) => {
    switch (token) {
      case "{":
      case "[":
        depth++;
        return token + newLine();
      case "}":
      case "]":
        depth--;
        return newLine() + token;
      case ",":
        return token + newLine();
      case ":":
        return ": ";
      default:
        return /^[{[]/.test(token) ? token[0] + token.at(-1) : token;
    }
  });
  return parts.join("") + (text.endsWith("\n") ? "\n" : "");
}
