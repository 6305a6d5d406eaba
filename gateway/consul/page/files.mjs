// The files of `consul kv export` and `consul kv import`, for the data page (app/admin/page/transfer.js).
//
// A file is a JSON list. Each entry has a whole `key`, its `flags`, and its `value` in base64.

const ADVICE = "Use the output of consul kv export";

export function write(entries) {
  const items = entries.map(({ name, bytes, attribute }) =>
    `\t{\n\t\t"key": ${JSON.stringify(name)},\n\t\t"flags": ${attribute},\n\t\t"value": "${bytes.toBase64()}"\n\t}`);
  return { bytes: new TextEncoder().encode(`[\n${items.join(",\n")}\n]\n`), skipped: [] };
}

/**
 * Returns the result of `parse`, or throws `message` in place of the browser's own.
 * @type {<Result>(parse: () => Result, message: string) => Result}
 */
function orFail(parse, message) {
  try {
    return parse();
  } catch {
    throw new Error(message);
  }
}

export function read(bytes) {
  const text = orFail(() => new TextDecoder("utf-8", { fatal: true }).decode(bytes), `The file is not UTF-8 text. ${ADVICE}, and save it as UTF-8.`);
  // Flags have 64 bits, which a JavaScript number would round.
  const exact = (name, value, { source }) => (name === "flags" && typeof value === "number" ? source : value);
  const items = orFail(() => JSON.parse(text, exact), `The file is not JSON, or it is incomplete. ${ADVICE}, and save it as UTF-8.`);
  if (!Array.isArray(items)) throw new Error(`The file is not a list. ${ADVICE}.`);
  const entries = items.map((item, index) => {
    const { key, flags = "0", value } = item ?? {};
    // An entry without a value must not empty a key, so only an explicit null counts as an empty value.
    if (typeof key !== "string" || !/^\d+$/.test(flags) || (typeof value !== "string" && value !== null)) {
      throw new Error(`Entry ${index + 1} needs a key, a value in base64, and a whole number as its flags. ${ADVICE}.`);
    }
    const decoded = orFail(() => Uint8Array.fromBase64(value ?? ""), `The value of entry ${index + 1} is not base64. ${ADVICE}.`);
    return { name: key, attribute: String(flags), bytes: decoded };
  });
  return { entries, skipped: [] };
}
