// `kvp2p import` and `export`, with the same files, except for entries that delete: a JSON array of
// {"key", "value", "base64"?, "metadata"?, "headers"?, "expiration"?, "expiration_ttl"?}.
//
// Keeps true: the whole file is checked before the first write. An export is saved only if it is
// complete, and shows one moment.

import { ask } from "../dialogs.js";
import { el } from "../dom.js";
import { number, shown } from "../format.js";
import { allowedPrefixes, session } from "../session.js";
import { field } from "../widgets.js";
import { exactLineOf, isExact, saveLines } from "./bulk_file.js";
import { allowedParts, batchesOf, oneByOne, runJob } from "./job.js";
import { RESERVED_PREFIX, ROLLOUT_KEY } from "./reserved_keys.js";
import { HEADERS, byteLength, headerLines, parseExact } from "./values.js";
import { concerns, listMarks, saveOldValues, writeWhole } from "./whole_change.js";

const FIELDS = ["key", "value", "base64", "metadata", "headers", "expiration", "expiration_ttl"];
const TTL_SECONDS_MIN = 1;
const BYTES_MAX = { key: 512, metadata: 1024, headers: 512 };
const BATCHED_BYTES_MAX = 16 * 1024;
const CHANGED = "keys have changed while they were read. Try again, or use `kvp2p export`";
const HINT = "In the format of `kvp2p export` and of Cloudflare. Keys that exist are overwritten.";

export function exportKeys(namespace, selection) {
  return runJob("Export", "read", async (job) => {
    const parts = allowedParts(selection);
    await requireNoMark(namespace, parts);
    const found = await readParts(namespace, parts, job);
    await requireNoMark(namespace, parts);
    // Each part is one moment. Together they are one if none has changed meanwhile.
    const again = parts.length > 1 ? await readParts(namespace, parts, job) : found;
    const isSame = ([key, { version }]) => again.get(key)?.version === version;
    if (!job.stopped.aborted && !(again.size === found.size && [...found].every(isSame))) {
      throw new Error(CHANGED);
    }
    const keys = [...found.keys()].sort();
    const lines = new Map();
    const [known, missing] = [true, false].map((exact) =>
      keys.filter((key) => isExact(found.get(key)) === exact),
    );
    await job.each([known, ...oneByOne(missing)], async (batch) => {
      for (const key of batch) {
        const listed = found.get(key);
        const line = await exactLineOf(namespace, key, listed);
        if (!line && listed.expiresAt * 1000 < Date.now() + 1_000 && listed.expiresAt) {
          return "Keys that have expired meanwhile were skipped.";
        }
        if (!line) throw new Error(CHANGED);
        lines.set(key, line);
      }
    });
    const name = `${namespace.title}.json`;
    job.notes.push(job.isComplete ? `The file is ${shown(name)}.` : "No file was saved.");
    if (!job.isComplete) return;
    saveLines(name, keys.map((key) => lines.get(key)).filter(Boolean));
  });
}

// Refuse while a change of these keys is half done. An import of the file would show it as whole.
async function requireNoMark(namespace, parts) {
  const marks = await listMarks(namespace, { linearizable: false });
  if (allowedPrefixes("").includes("")) {
    const query = { prefix: ROLLOUT_KEY, limit: 1 };
    marks.push(...(await session.client.listPage(namespace.id, query)).keys);
  }
  const mark = marks.find(
    ({ name, metadata }) => metadata?.incomplete && parts.some((part) => concerns(name, part.name)),
  );
  if (!mark) return;
  throw new Error(
    `${shown(mark.name)} marks a change of these keys as incomplete. Wait for it, or complete it`,
  );
}

async function readParts(namespace, parts, job) {
  const found = new Map();
  for (const { name, isPrefix } of parts) {
    if (job.stopped.aborted) break;
    if (isPrefix) {
      await readPrefix(namespace, name, found, job);
      continue;
    }
    // In a list with the key as its prefix, the key itself comes first.
    const query = { prefix: name, limit: 1, values: true };
    const [first] = (await session.client.listPage(namespace.id, query)).keys;
    if (first?.name === name) found.set(name, first);
  }
  return found;
}

// A watch sends all small values in one response. When it is ready, they are those of one moment.
async function readPrefix(namespace, prefix, found, job) {
  const options = { prefix, values: true, largeValues: false, signal: job.stopped };
  const skipped = new Set();
  let isReady = false;
  for await (const event of session.client.watch(namespace.id, options)) {
    const { type, key } = event;
    isReady = type === "ready" || (isReady && type !== "reset");
    if (type === "reset") {
      skipped.clear();
      for (const name of found.keys()) if (name.startsWith(prefix)) found.delete(name);
    } else if (key) {
      skipped[type === "skipped" ? "add" : "delete"](key);
      if (type === "put") found.set(key, event);
      else found.delete(key);
    }
    if (isReady && skipped.size === 0 && !event.more) return;
    job.showFound(found.size);
  }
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
    const batches = batchesOf(parsed.puts, (put) => bytesInBatch(put, bytesMax));
    const keys = parsed.puts.map((put) => put.key);
    await saveOldValues(job, namespace, keys);
    await writeWhole(job, { namespace, action: ["import", keys], keys }, batches, async (batch) => {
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
  // The file of an export may have the marks of its namespace, which would stop `kvp2p sync` here.
  const data = [...byKey.values()].filter((put) => !put.key.startsWith(RESERVED_PREFIX));
  const puts = data.filter((put) => !(put.expiresAt <= Date.now() / 1000));
  const [repeated, expired] = [entries.length - byKey.size, data.length - puts.length];
  const reserved = byKey.size - data.length;
  const notes = [
    reserved && `Skipped, because they begin with ${RESERVED_PREFIX}: ${number(reserved)}.`,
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
