// The ZIP files that Nacos' console exports and imports, for the data page (app/admin/page/transfer.js).
//
// A file holds one namespace, and does not name it. Each config is GROUP/DATAID, and .metadata.yml lists their types.
// Files of the older layout have no types, and can have a .meta.yml with the names of applications.

const METADATA = ".metadata.yml";
const OLDER_METADATA = ".meta.yml";

/** A small ZIP file can unpack to more than the browser's memory. */
const UNPACKED_BYTES_MAX = 64 << 20;

function namespaceOf(prefix) {
  const [, namespace] = prefix.match(/^([^/]+)\//) ?? [];
  if (!namespace) throw new Error("A file holds one namespace. Open a namespace first, or enter a prefix such as public/.");
  return namespace;
}

export function write(entries, prefix) {
  namespaceOf(prefix);
  const files = {};
  const metadata = [];
  const skipped = [];
  for (const { name, bytes, attribute } of entries) {
    const [, group, dataId] = name.split("/");
    if (name.includes("@")) {
      skipped.push({ name, reason: "the file has no place for a beta or a tag" });
    } else if (dataId.startsWith("cipher-")) {
      skipped.push({ name, reason: "the file has no place for the key of an encrypted config" });
    } else if ([group, dataId].some((part) => /^\.+$/.test(part))) {
      skipped.push({ name, reason: "its path would lead out of its folder when the file is unpacked" });
    } else {
      files[`${group}/${dataId}`] = bytes;
      metadata.push({ dataId, group, type: attribute });
    }
  }
  files[METADATA] = new TextEncoder().encode(jsyaml.dump({ metadata }));
  return { bytes: fflate.zipSync(files), skipped };
}

export function read(bytes, prefix) {
  const namespace = namespaceOf(prefix);
  let unpackedBytes = 0;
  const files = fflate.unzipSync(bytes, {
    filter({ name, size, originalSize }) {
      unpackedBytes += Math.max(size, originalSize);
      if (unpackedBytes > UNPACKED_BYTES_MAX) throw new Error(`The file unpacks to more than ${UNPACKED_BYTES_MAX >> 20} MiB. Split it.`);
      return !name.endsWith("/") && name !== OLDER_METADATA;
    },
  });
  const types = files[METADATA] ? readTypes(files[METADATA]) : new Map();
  const entries = [];
  const skipped = [];
  for (const [path, content] of Object.entries(files)) {
    if (path === METADATA) continue;
    if (path.split("/").length === 2) entries.push({ name: `${namespace}/${path}`, bytes: content, attribute: types.get(path) ?? null });
    else skipped.push({ name: path, reason: "its path is not GROUP/DATAID" });
  }
  return { entries, skipped };
}

/** Returns the type of each GROUP/DATAID that has one. */
function readTypes(bytes) {
  // This schema keeps a name such as 1.10 a string.
  const metadata = jsyaml.load(new TextDecoder().decode(bytes), { schema: jsyaml.FAILSAFE_SCHEMA })?.metadata;
  if (!Array.isArray(metadata)) throw new Error(`${METADATA} has no list named metadata. Use a file that Nacos has exported.`);
  const typed = metadata.filter((item) => typeof item?.type === "string" && !["", "null"].includes(item.type));
  return new Map(typed.map(({ group, dataId, type }) => [`${group}/${dataId}`, type]));
}
