// The files of `consul kv export` and `consul kv import`, for the data page (app/admin/page/transfer.js).
//
// A file is a JSON list. Each entry has a whole `key`, its `flags`, and its `value` in base64.

const STRING_OR_NUMBER = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g;

export function write(entries) {
  const items = entries.map(({ name, bytes, attribute }) => {
    const value = btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
    return `\t{\n\t\t"key": ${JSON.stringify(name)},\n\t\t"flags": ${attribute},\n\t\t"value": "${value}"\n\t}`;
  });
  return { bytes: new TextEncoder().encode(`[\n${items.join(",\n")}\n]\n`), skipped: [] };
}

export function read(bytes) {
  // Flags have 64 bits, which a JavaScript number would round.
  const text = new TextDecoder().decode(bytes).replace(STRING_OR_NUMBER, (token) => (token.startsWith('"') ? token : `"${token}"`));
  const items = JSON.parse(text);
  if (!Array.isArray(items)) throw new Error("The file is not a list. Use the output of consul kv export.");
  const entries = items.map((item, index) => {
    const { key, flags = "0", value } = item ?? {};
    // An entry without a value must not empty a key, so only an explicit null counts as an empty value.
    if (typeof key !== "string" || !/^\d+$/.test(flags) || (typeof value !== "string" && value !== null)) {
      throw new Error(`Entry ${index + 1} needs a key, a value in base64, and a whole number as its flags. Use the output of consul kv export.`);
    }
    return { name: key, attribute: String(flags), bytes: Uint8Array.from(atob(value ?? ""), (character) => character.charCodeAt(0)) };
  });
  return { entries, skipped: [] };
}
