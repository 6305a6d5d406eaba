// The ZIP files that Nacos' console exports and imports, for the data page (app/admin/page/transfer.js).
//
// A file holds one namespace, and does not name it. Each config is GROUP/DATAID, and .metadata.yml lists their types and descriptions.
// Files of the older layout have no types, and can have a .meta.yml with the names of applications.

const METADATA = ".metadata.yml";
const OLDER_METADATA = ".meta.yml";
const DESCRIPTIONS = ["appName", "configTags", "desc"];

/** A ZIP file without the extensions for 64 bits counts its files in 16 bits. One of them is the metadata. */
const CONFIGS_MAX = 65_533;

/** Starts the last record of a ZIP file. */
const END_SIGNATURE = 0x06054b50;

/** What macOS adds to a folder that it packs. */
const LITTER = /^__MACOSX\/|(^|\/)\.DS_Store$/;

function namespaceOf(prefix) {
  const [, namespace] = prefix.match(/^([^/]+)\//) ?? [];
  if (!namespace) throw new Error("A file holds one namespace. Open a namespace first, or enter a prefix such as public/.");
  return namespace;
}

export function write(entries, bytesMax) {
  const namespaces = new Set(entries.map(({ name }) => namespaceOf(name)));
  if (namespaces.size > 1) throw new Error(`A file holds one namespace, and these configs are in ${namespaces.size}. Open a namespace first.`);
  if (entries.length > CONFIGS_MAX) throw new Error(`A file holds ${CONFIGS_MAX} configs. Export one group at a time.`);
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
  if (Object.values(files).reduce((sum, { length }) => sum + length, 0) > bytesMax) {
    throw new Error(`The file would unpack to more than ${bytesMax >> 20} MiB. Export one group at a time.`);
  }
  return { bytes: fflate.zipSync(files), skipped };
}

/**
 * Returns the CRC-32 of each entry in the central directory. The library neither checks nor reports them.
 * @param {Uint8Array} bytes
 * @param {number} count
 * @returns {number[]}
 */
function storedChecksums(bytes, count) {
  const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.length);
  const [short, long] = [(offset) => view.getUint16(offset, true), (offset) => view.getUint32(offset, true)];
  let end = bytes.length - 22;
  while (long(end) !== END_SIGNATURE) end--;
  // With the extensions for 64 bits, another record has the directory's position.
  let position = long(end + 16) === 0xffffffff ? long(long(end - 12) + 48) : long(end + 16);
  return Array.from({ length: count }, () => {
    const checksum = long(position + 16);
    position += 46 + short(position + 28) + short(position + 30) + short(position + 32);
    return checksum;
  });
}

/**
 * A gzip file ends with the CRC-32 of its contents and their length.
 * @type {(content: Uint8Array) => number}
 */
const checksumOf = (content) => new DataView(fflate.gzipSync(content, { level: 0 }).slice(-8).buffer).getUint32(0, true);

/**
 * A small ZIP file can unpack to more than the browser's memory.
 * @param {Uint8Array} bytes
 * @param {number} bytesMax
 * @returns {Record<string, Uint8Array>}
 */
function unpack(bytes, bytesMax) {
  let unpackedBytes = 0;
  const names = [];
  const filter = ({ name, size, originalSize, compression }) => {
    names.push(name);
    unpackedBytes += compression === 0 ? size : originalSize;
    return unpackedBytes <= bytesMax && !/[/\\]$/.test(name) && !LITTER.test(name);
  };
  let packed;
  let checksums;
  try {
    packed = fflate.unzipSync(bytes, { filter });
    checksums = new Map(storedChecksums(bytes, names.length).map((checksum, index) => [names[index], checksum]));
  } catch {
    throw new Error("The file is not a ZIP file, or it is incomplete. Use a file that Nacos or this page has exported.");
  }
  if (unpackedBytes > bytesMax) throw new Error(`The file unpacks to more than ${bytesMax >> 20} MiB. Split it.`);
  const damaged = Object.keys(packed).find((name) => checksumOf(packed[name]) !== checksums.get(name));
  if (damaged) throw new Error(`The file is damaged: ${damaged} does not match its checksum. Copy or export it again.`);
  // Windows PowerShell packs paths with backslashes.
  const files = Object.fromEntries(Object.entries(packed).map(([name, content]) => [name.replaceAll("\\", "/"), content]));
  if (!files[METADATA] && Object.keys(files).some((path) => path.endsWith(`/${METADATA}`))) {
    throw new Error(`The file has ${METADATA} in a folder. Pack the contents of that folder, and not the folder itself.`);
  }
  return files;
}

export function read(bytes, prefix, bytesMax) {
  const namespace = namespaceOf(prefix);
  const files = unpack(bytes, bytesMax);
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
  for (const path of items.keys()) if (!files[path]) skipped.push({ name: path, reason: `${METADATA} lists it, but the file lacks it` });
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
  let metadata;
  try {
    // This schema keeps a name such as 1.10 a string.
    metadata = jsyaml.load(new TextDecoder("utf-8", { fatal: true }).decode(bytes), { schema: jsyaml.FAILSAFE_SCHEMA })?.metadata;
  } catch ({ mark }) {
    throw new Error(`${METADATA} is not ${mark ? `valid YAML in line ${mark.line + 1}` : "YAML in UTF-8"}. Use a file that Nacos has exported.`);
  }
  if (!Array.isArray(metadata)) throw new Error(`${METADATA} has no list named metadata. Use a file that Nacos has exported.`);
  return new Map(metadata.filter(Boolean).map((item) => [`${item.group}/${item.dataId}`, item]));
}
