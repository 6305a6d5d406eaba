// The ZIP files that Nacos' console exports and imports, for the data page (app/admin/page/transfer.js).
//
// A file holds one namespace, and does not name it. Each config is GROUP/DATAID, and .metadata.yml lists their types and descriptions.
// Files of the older layout have no types, and can have a .meta.yml with the names of applications.

const METADATA = ".metadata.yml";
const OLDER_METADATA = ".meta.yml";
const DESCRIPTIONS = ["appName", "configTags", "desc"];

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
  for (const { name, bytes, attribute, descriptions } of entries) {
    const [, group, dataId] = name.split("/");
    if (name.includes("@")) {
      skipped.push({ name, reason: "the file has no place for a beta or a tag" });
    } else if (dataId.startsWith("cipher-")) {
      skipped.push({ name, reason: "the file has no place for the key of an encrypted config" });
    } else if ([group, dataId].some((part) => /^\.+$/.test(part))) {
      skipped.push({ name, reason: "its path would lead out of its folder when the file is unpacked" });
    } else {
      files[`${group}/${dataId}`] = bytes;
      metadata.push({ dataId, group, type: attribute, ...descriptions });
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
      return !name.endsWith("/");
    },
  });
  const items = files[METADATA] ? readMetadata(files[METADATA]) : new Map();
  const applications = readApplications(files[OLDER_METADATA]);
  const entries = [];
  const skipped = [];
  for (const [path, content] of Object.entries(files)) {
    if (path === METADATA || path === OLDER_METADATA) continue;
    const item = items.get(path) ?? { appName: applications.get(applicationKey(path)) };
    const descriptions = Object.fromEntries(DESCRIPTIONS.filter((field) => isSet(item[field])).map((field) => [field, item[field]]));
    const attribute = isSet(item.type) ? item.type : null;
    if (path.split("/").length === 2) entries.push({ name: `${namespace}/${path}`, bytes: content, attribute, descriptions });
    else skipped.push({ name: path, reason: "its path is not GROUP/DATAID" });
  }
  return { entries, skipped };
}

/** @type {(field: unknown) => boolean} */
const isSet = (field) => typeof field === "string" && !["", "null"].includes(field);

/**
 * Returns the name of GROUP/DATAID in the older layout, which replaces the last dot of DATAID.
 * @type {(path: string) => string}
 */
const applicationKey = (path) => `${path.replace(/\.(?=[^./]*$)/, "~").replace("/", ".")}.app`;

/**
 * Reads the older layout's lines of the form NAME=APPLICATION.
 * @param {Uint8Array | undefined} bytes
 * @returns {Map<string, string>}
 */
function readApplications(bytes) {
  const lines = new TextDecoder().decode(bytes).matchAll(/^([^=\r\n]+)=(.*)$/gm);
  return new Map(lines.map(([, name, application]) => [name, application]));
}

/** Returns the type and the descriptions of each GROUP/DATAID that has any. */
function readMetadata(bytes) {
  // This schema keeps a name such as 1.10 a string.
  const metadata = jsyaml.load(new TextDecoder().decode(bytes), { schema: jsyaml.FAILSAFE_SCHEMA })?.metadata;
  if (!Array.isArray(metadata)) throw new Error(`${METADATA} has no list named metadata. Use a file that Nacos has exported.`);
  return new Map(metadata.filter(Boolean).map((item) => [`${item.group}/${item.dataId}`, item]));
}
