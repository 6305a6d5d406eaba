// Shows the difference between two values, by line and by word.
"use strict";

const CONTEXT_LINES = 3;

/** A value can have 250,000 lines, and the browser is slow with as many elements. A longer run becomes one element. */
const SEPARATE_LINES_MAX = 1000;

/** Returns the text of a value from the node. A value that is too large has only its start. */
const textOf = (value) => (value?.content ? simplify(value.content).text : value?.text);

/** Compares two texts. An absent one belongs to a key that does not exist. */
function difference(before, after) {
  if (before === after) return h("p.muted", "The values are equal.");
  const rows = [];
  let oldNumber = 1;
  let newNumber = 1;
  const sections = compareLines(before?.split("\n") ?? [], after?.split("\n") ?? []);
  for (const section of sections) {
    const [removed, added] = markWords(section.removed, section.added);
    rows.push(changedRows("del.critical", removed, "data-old", oldNumber), changedRows("ins.ok", added, "data-new", newNumber));
    oldNumber += removed.length;
    newNumber += added.length;
    const leading = removed.length + added.length > 0 ? CONTEXT_LINES : 0;
    const trailing = section === sections.at(-1) ? 0 : CONTEXT_LINES;
    rows.push(equalRows(section.same, [leading, trailing], [oldNumber, newNumber]));
    oldNumber += section.same.length;
    newNumber += section.same.length;
  }
  return h("div.difference", { role: "group", "aria-label": "Difference", tabindex: 0 }, rows);
}

/** Compares two values from the node, and what else an undo restores. */
function valueDifference(before, after) {
  const isPartial = [before, after].some((value) => value && !value.content);
  return [
    before && after && before.label !== after.label && h("p.muted", `Before: ${before.label || "no attributes"}. After: ${after.label || "no attributes"}.`),
    isPartial && h("p.status.warning", "A value is too large, so only its start is compared."),
    difference(textOf(before), textOf(after)),
  ];
}

/** Returns the lines of both sides, each as a list of texts and of marks around the words that differ. */
function markWords(removed, added) {
  const isReplacement = removed.length > 0 && added.length > 0;
  const endings = new Set([...removed, ...added].map((line) => line.endsWith("\r")));
  const visibleEnding = isReplacement && endings.size > 1 ? "␍" : "";
  const sides = [removed, added].map((lines) => lines.map((line) => line.replace(/\r$/, visibleEnding).replace(BYTE_ORDER_MARK, ESCAPED_BYTE_ORDER_MARK)));
  const isShort = sides.every((lines) => lines.length <= SEPARATE_LINES_MAX);
  const words = isReplacement && isShort && Diff.diffWordsWithSpace(sides[0].join("\n"), sides[1].join("\n"), { timeout: DIFF_TIMEOUT_MS });
  if (!words) return sides.map((lines) => lines.map((line) => [line]));
  return [splitLines(words.filter((word) => !word.added)), splitLines(words.filter((word) => !word.removed))];
}

function splitLines(words) {
  const lines = [[]];
  for (const { value, added, removed } of words) {
    value.split("\n").forEach((text, index) => {
      if (index > 0) lines.push([]);
      if (text) lines.at(-1).push(added || removed ? h("mark", text) : text);
    });
  }
  return lines;
}

function changedRows(tag, lines, attribute, firstNumber) {
  if (lines.length > SEPARATE_LINES_MAX) return h(tag, { [attribute]: firstNumber }, h("span", lines.flat().join("\n")));
  return lines.map((parts, index) => h(tag, { [attribute]: firstNumber + index }, h("span", parts)));
}

/** Shows the `leading` and `trailing` lines of a run, and counts the others. */
function equalRows(lines, [leading, trailing], [oldNumber, newNumber]) {
  const rowsFrom = (start, end) => lines.slice(start, end).map((line, index) =>
    h("div", { "data-old": oldNumber + start + index, "data-new": newNumber + start + index }, h("span", line.replace(/\r$/, ""))));
  const hidden = lines.length - leading - trailing;
  if (hidden <= CONTEXT_LINES) return rowsFrom(0, lines.length);
  return [...rowsFrom(0, leading), h("div.muted", h("span", `… ${hidden} equal lines`)), ...rowsFrom(lines.length - trailing, lines.length)];
}
