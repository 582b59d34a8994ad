// `kvp2p import` and `export`, with the same files, except for entries that delete: a JSON array of
// {"key", "value", "base64"?, "metadata"?, "headers"?, "expiration"?, "expiration_ttl"?}.
//
// Keeps true: the whole file is checked before the first write. An incomplete export is not saved.

import { ask } from "../dialogs.js";
import { download, el } from "../dom.js";
import { number, shown } from "../format.js";
import { session } from "../session.js";
import { field } from "../widgets.js";
import { allowedParts, batchesOf, oneByOne, runJob } from "./job.js";
import {
  HEADERS, base64Of, byteLength, headerLines, keptOf, parseExact, textOf,
} from "./values.js";

const FIELDS = ["key", "value", "base64", "metadata", "headers", "expiration", "expiration_ttl"];
const TTL_SECONDS_MIN = 1;
const BYTES_MAX = { key: 512, metadata: 1024, headers: 512 };
const BATCHED_BYTES_MAX = 16 * 1024;
const HINT = "In the format of `kvp2p export` and of Cloudflare. Keys that exist are overwritten.";

export function exportKeys(namespace, selection) {
  return runJob("Export", "read", async (job) => {
    const lines = new Map(); // by key; null until the value is known
    for (const { name, isPrefix } of allowedParts(selection)) {
      if (isPrefix) await readPrefix(namespace, name, lines, job);
      else lines.set(name, null);
    }
    const keys = [...lines.keys()].sort();
    const known = keys.filter((key) => lines.get(key));
    const missing = keys.filter((key) => !lines.get(key));
    await job.each([known, ...oneByOne(missing)], async (batch) => {
      if (batch === known) return;
      const [key] = batch;
      const value = await session.client.get(namespace.id, key);
      if (!value) return "Keys that were deleted meanwhile were skipped.";
      lines.set(key, lineOf(key, value.bytes, keptOf(value)));
    });
    const name = `${namespace.title}.json`;
    job.notes.push(job.isComplete ? `The file is ${shown(name)}.` : "No file was saved.");
    if (!job.isComplete) return;
    saveLines(name, keys.map((key) => lines.get(key)).filter(Boolean));
  });
}

export function saveLines(name, lines) {
  download(name, ["[", ...lines.map((line, at) => (at ? ",\n" : "\n") + line), "\n]\n"]);
}

// A watch sends all small values in one response, which is much faster than a request for each.
// Its metadata is parsed already. So keys whose numbers may have been rounded are left for GET.
async function readPrefix(namespace, prefix, lines, job) {
  const options = { prefix, values: true, largeValues: false, signal: job.stopped };
  for await (const event of session.client.watch(namespace.id, options)) {
    const { type, key, bytes, metadata, headers, expiresAt } = event;
    if (type === "ready") return;
    if (type === "put") {
      const isExact = bytes && !mayBeRounded(metadata);
      lines.set(key, isExact ? lineOf(key, bytes, { metadata, headers, expiresAt }) : null);
    } else if (type === "reset") {
      for (const name of lines.keys()) if (name.startsWith(prefix)) lines.delete(name);
    } else if (type !== "skipped") {
      lines.delete(key);
    }
    job.showFound(lines.size);
  }
}

function mayBeRounded(value) {
  if (typeof value === "number") return Math.abs(value) > Number.MAX_SAFE_INTEGER;
  return typeof value === "object" && Object.values(value ?? {}).some(mayBeRounded);
}

export function lineOf(key, bytes, { metadata, headers = {}, expiresAt }) {
  const text = textOf(bytes);
  const content = text === null ? { value: base64Of(bytes), base64: true } : { value: text };
  const more = {
    metadata: metadata ?? undefined,
    headers: Object.keys(headers).length ? headers : undefined,
    expiration: expiresAt ?? undefined,
  };
  return JSON.stringify({ key, ...content, ...more });
}

export async function importKeys(namespace) {
  const { client } = session;
  const file = el("input", { type: "file", accept: ".json", required: true });
  const parsed = await ask({
    title: "Import keys",
    body: field("JSON file", file, HINT),
    action: "Import",
    submit: async () => parseFile(new Uint8Array(await file.files[0].arrayBuffer())),
  });
  if (!parsed) return;
  await runJob("Import", "written", async (job) => {
    job.notes.push(...parsed.notes);
    // The values of an atomic write never go to the bucket.
    const own = (await client.namespaces()).find((listed) => listed.id === namespace.id);
    const bytesMax = Math.min(BATCHED_BYTES_MAX, own?.bucketThreshold ?? Infinity);
    await job.each(batchesOf(parsed.puts, (put) => bytesInBatch(put, bytesMax)), async (batch) => {
      const [first] = batch;
      if (batch.length > 1) await client.write(namespace.id, batch);
      else await client.put(namespace.id, first.key, first.value, first);
    });
  });
}

// Large values go alone. So do keys that expire soon, because the node may refuse them.
function bytesInBatch({ key, value, metadata, headers, expiresAt }, bytesMax) {
  const valueBytes = typeof value === "string" ? byteLength(value) : value.length;
  const bytes = valueBytes + byteLength(key + JSON.stringify([metadata, headers]));
  const endsSoon = expiresAt && expiresAt < Date.now() / 1000 + 3_600;
  return bytes > bytesMax || endsSoon ? Infinity : bytes;
}

// If a key occurs twice, the last entry wins. Expired entries are skipped.
function parseFile(bytes) {
  let entries;
  let text;
  try {
    text = new TextDecoder("utf-8", { fatal: true }).decode(bytes);
  } catch {
    throw new Error("the file is not UTF-8. Convert it, for example with iconv");
  }
  try {
    entries = parseExact(text);
  } catch (error) {
    throw new Error(`the file is not valid JSON: ${error.message}`);
  }
  if (!Array.isArray(entries)) {
    throw new Error("the file must contain a JSON array of objects with key and value");
  }
  const byKey = new Map(entries.map(putOf).map((put) => [put.key, put]));
  const puts = [...byKey.values()].filter((put) => !(put.expiresAt <= Date.now() / 1000));
  const [repeated, expired] = [entries.length - byKey.size, byKey.size - puts.length];
  const notes = [
    repeated && `Skipped, because a later entry has the same key: ${number(repeated)}.`,
    expired && `Skipped, because they have expired: ${number(expired)}.`,
  ];
  return { puts, notes: notes.filter(Boolean) };
}

function putOf(entry, index) {
  const { key, value, base64, metadata } = entry ?? {};
  if (typeof key !== "string" || !key || typeof value !== "string") {
    const rule = "both are strings, and the key is not empty";
    throw new Error(`entry ${index} must have a key and a value; ${rule}`);
  }
  const reject = (reason) => {
    throw new Error(`entry ${index}, key ${shown(key.slice(0, 80).toWellFormed())}: ${reason}`);
  };
  const seconds = (name, least) => {
    const found = JSON.isRawJSON?.(entry[name]) ? Number(entry[name].rawJSON) : entry[name];
    if (found == null) return undefined;
    if (typeof found === "number" && found >= least) return Math.floor(found);
    reject(`${name} must be a number of seconds, at least ${least}`);
  };
  const isAccepted = (name) => FIELDS.includes(name) || name.endsWith("?"); // ignorable
  const unknown = Object.keys(entry).find((name) => !isAccepted(name));
  if (unknown !== undefined) {
    const advice = "For deletes, and for dumps of Consul and etcd, use `kvp2p import`";
    reject(`unknown field ${shown(unknown.slice(0, 80).toWellFormed())}. ${advice}`);
  }
  if (!key.isWellFormed() || !value.isWellFormed()) {
    reject("unpaired surrogates are not valid Unicode");
  }
  if (key === "." || key === "..") reject('a key must not be "." or ".."');
  for (const [name, text] of Object.entries({ key, metadata: JSON.stringify(metadata) ?? "" })) {
    const [bytes, limit] = [byteLength(text), BYTES_MAX[name]];
    if (bytes > limit) reject(`the ${name} is ${bytes} bytes; the limit is ${limit}`);
  }
  if (base64 != null && typeof base64 !== "boolean") reject("base64 must be true or false");
  const headers = checkedHeaders(entry.headers, reject);
  const expiresAt = seconds("expiration", 1);
  const expiresIn = seconds("expiration_ttl", TTL_SECONDS_MIN);
  return {
    op: "put",
    key,
    value: base64 ? (bytesOf(value) ?? reject("value is not valid base64")) : value,
    metadata: metadata ?? undefined,
    headers,
    ...(expiresIn ? { expiresIn } : { expiresAt }),
  };
}

function checkedHeaders(headers, reject) {
  if (headers == null) return undefined;
  if (typeof headers !== "object" || Array.isArray(headers)) reject("headers must be an object");
  const unused = new Set(HEADERS.map((name) => name.toLowerCase()));
  for (const [name, text] of Object.entries(headers)) {
    if (!unused.delete(name.toLowerCase())) reject(`headers may have only ${HEADERS.join(", ")}`);
    if (typeof text !== "string" || /[^ -~]/.test(text)) reject(`${name} must be an ASCII text`);
  }
  const [bytes, limit] = [[...headerLines({ headers }), ""].join("\r\n").length, BYTES_MAX.headers];
  if (bytes > limit) reject(`the headers are ${bytes} bytes; the limit is ${limit}`);
  return headers;
}

function bytesOf(base64) {
  try {
    return Uint8Array.from(atob(base64), (char) => char.charCodeAt(0));
  } catch {
    return null;
  }
}
