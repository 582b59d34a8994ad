// Writes a change of many keys, as `whole_change.py` and `old_values.py` in tools/bulk/ do.
//
// Keeps true: a change of several writes has a mark from before its first write until after its
// last, so `kvp2p sync` loads no part of it. Old values are saved if the history is too small.

import { shown, size } from "../format.js";
import { allowedPrefixes, session } from "../session.js";
import { exactLineOf, saveLines } from "./bulk_file.js";
import { IMPORT_PREFIX, RESERVED_PREFIX, SCOPED_PREFIX } from "./reserved_keys.js";
import { byteLength } from "./values.js";

const SCOPE_BYTES_MAX = 512 - SCOPED_PREFIX.length - 17;
const HISTORY_KEY_BYTES = 400; // as in core/limits.py
const UNKNOWN_ROOM_BYTES = 2 * 1024 * 1024; // as in old_values.py
const SAVED_BYTES_MAX = 256 * 1024 * 1024; // the browser holds them in memory; guess
const NAMES_BYTES_MAX = 4 * 1024; // in the URL of one request

// Return whether the history can keep so many bytes, with room for later writes. A node without any
// history is set up to forget them.
export async function historyHolds(namespace) {
  const own = (await session.client.namespaces()).find(({ id }) => id === namespace.id);
  const room = own?.historyRoomBytes ?? UNKNOWN_ROOM_BYTES;
  return (bytes) => room === 0 || bytes <= room / 2;
}

export function historyBytes(key, value) {
  const rest = JSON.stringify([key, value.metadata, value.headers]);
  return HISTORY_KEY_BYTES + value.bytes.length + byteLength(rest);
}

// Call this before the keys are replaced or deleted.
export function saveOldValues(job, namespace, keys) {
  return saveIfNeeded(job, namespace, keys).catch(unlessForbidden);
}

// A token that may only write can read neither old values nor marks.
function unlessForbidden(error) {
  if (error.code !== "forbidden") throw error;
  return [];
}

async function saveIfNeeded(job, namespace, keys) {
  const holds = await historyHolds(namespace);
  if (holds(Infinity)) return;
  const old = [];
  let bytes = 0;
  for (const names of nameGroups(keys)) {
    if (job.stopped.aborted) return;
    for (const [key, value] of await session.client.getMany(namespace.id, names)) {
      job.showFound(old.push(value));
      bytes += historyBytes(key, value);
    }
    if (bytes > SAVED_BYTES_MAX && !holds(bytes)) {
      throw new Error(
        `the history cannot hold the old values, and the console saves only ` +
          `${size(SAVED_BYTES_MAX)}. Nothing was changed. Use \`kvp2p delete\` or ` +
          "`kvp2p import`, with --save-old",
      );
    }
  }
  if (holds(bytes)) return;
  const lines = [];
  for (const value of old) lines.push(await exactLineOf(namespace, value.name, value));
  const name = `${namespace.title}-replaced.json`;
  saveLines(name, lines.filter(Boolean));
  job.notes.push(`The history cannot hold the old values. They are in ${shown(name)}.`);
}

function* nameGroups(keys) {
  let [group, bytes] = [[], 0];
  for (const key of keys) {
    group.push(key);
    bytes += encodeURIComponent(key).length + 5;
    if (group.length < 100 && bytes < NAMES_BYTES_MAX) continue;
    yield group;
    [group, bytes] = [[], 0];
  }
  if (group.length > 0) yield group;
}

// Run `job.each(batches, send)` with a mark. `keys` are those that it writes. `action` is the same
// when a person repeats this change, which then removes the mark of the first attempt. `room` are
// writes that may go first, if the quota has no room for the mark; `send` is told if they did.
export async function writeWhole(job, { namespace, action, keys, room = [] }, batches, send) {
  if (job.stopped.aborted) return;
  const { client } = session;
  const hash = hashOf(JSON.stringify(action));
  const listed = await listMarks(namespace).catch(unlessForbidden);
  const earlier = listed.filter(({ name }) => name.endsWith(hash));
  const marks = new Map(earlier.map(({ name, version }) => [name, version]));
  const data = keys.filter((key) => !key.startsWith(RESERVED_PREFIX));
  let hasWritten = earlier.length > 0;
  let hasMadeRoom = false;
  try {
    for (const scope of batches.length > 1 ? scopesOf(data) : []) {
      const key = scope ? `${SCOPED_PREFIX}${scope}.${hash}` : IMPORT_PREFIX + hash;
      const value = asciiOnly(JSON.stringify(scope));
      const metadata = { incomplete: true };
      const version = await client.put(namespace.id, key, value, { metadata }).catch((error) => {
        if (error.code !== "quota_exceeded" || room.length === 0) throw error;
        hasWritten = hasMadeRoom = true;
        return client.write(namespace.id, [{ op: "put", key, value, metadata }, ...room]);
      });
      marks.set(key, String(version.version ?? version));
    }
    await job.each(batches, (batch) => send(batch, hasMadeRoom));
  } catch (error) {
    job.stop(error);
  }
  const mayRelease = job.isComplete || !(hasWritten || job.hasWritten);
  for (const [key, ifVersion] of marks) {
    const remove = () =>
      client.delete(namespace.id, key, { ifVersion }).then(
        () => true,
        (error) => error.code === "precondition_failed" || job.stop(error),
      );
    if (!(mayRelease && (await remove()))) {
      job.notes.push(`Sync waits until you repeat this, undo it, or delete ${shown(key)}.`);
    }
  }
}

// Return the marks of imports, undos and deletes that the token may read.
export async function listMarks(namespace, { linearizable = true } = {}) {
  const marks = [];
  for (const own of allowedPrefixes("")) {
    const prefix = own ? SCOPED_PREFIX + own : IMPORT_PREFIX;
    const options = { prefix, values: true, linearizable };
    for await (const mark of session.client.list(namespace.id, options)) marks.push(mark);
  }
  return marks;
}

// Return whether the change of a mark may write a key with this prefix.
export function concerns(name, prefix) {
  const scope = name.startsWith(SCOPED_PREFIX) ? name.slice(SCOPED_PREFIX.length, -17) : "";
  return scope.startsWith(prefix) || prefix.startsWith(scope);
}

// Return what all keys begin with. A token with several prefixes may need a mark for each.
function scopesOf(keys) {
  let start = keys[0] ?? "";
  for (const key of keys) while (!key.startsWith(start)) start = start.slice(0, -1);
  while (!start.isWellFormed() || byteLength(start) > SCOPE_BYTES_MAX) start = start.slice(0, -1);
  return allowedPrefixes(start).filter((scope) => keys.some((key) => key.startsWith(scope)));
}

// FNV-1a with 64 bits. Without HTTPS, a browser offers no hash function.
function hashOf(text) {
  let hash = 0xcbf29ce484222325n;
  for (const byte of new TextEncoder().encode(text)) {
    hash = BigInt.asUintN(64, (hash ^ BigInt(byte)) * 0x100000001b3n);
  }
  return hash.toString(16).padStart(16, "0");
}

// Escape JSON as Python does, which also reads and writes marks.
export function asciiOnly(json) {
  return json.replace(/[^ -~]/g, (unit) => `\\u${unit.charCodeAt().toString(16).padStart(4, "0")}`);
}
