// `kvp2p undo`: brings keys back to their state at a time or a version.
//
// Keeps true: all earlier values are read before the first write, because the writes fill the
// history. If the undo stops halfway, they are saved in a file. So are the replaced values, if the
// history cannot keep them. Each write is conditional: the key must still be as in the preview.
// Reserved keys are no data. The marks of imports that are undone go last, as in import_mark.py.

import { ask, inform } from "../dialogs.js";
import { el } from "../dom.js";
import { UNITS } from "../duration.js";
import { count, dateTime, number, shown, size } from "../format.js";
import { allowedPrefixes, session } from "../session.js";
import { clamped, field, input, note, select, table } from "../widgets.js";
import { lineOf, saveLines } from "./bulk_file.js";
import { batchesOf, oneByOne, runJob } from "./job.js";
import { IMPORT_PREFIX, RESERVED_PREFIX, ROLLOUT_KEY, SCOPED_PREFIX } from "./reserved_keys.js";
import { byteLength, headerLines, keptOf, metadataText, textOf, unchangedSince } from "./values.js";
import {
  asciiOnly,
  concerns,
  historyBytes,
  historyHolds,
  listMarks,
  writeWhole,
} from "./whole_change.js";

const KEYS_SHOWN_MAX = 10;
const TEXT_BYTES_MAX = 1024; // of a longer value, the preview shows only the size
const EXPIRES_SOON_MS = 1_000; // a node stores no value that expires sooner
const OTHER_WAYS =
  "Nothing was changed. Another member may have more history. Or use the archive: " +
  "`kvp2p export --at` with `--from-archive`, then `kvp2p import --replace`";

export async function undoKeys(namespace, prefix) {
  const amount = input({ type: "number", name: "amount", min: 1, value: 10, required: true });
  const unit = select({ name: "unit", "aria-label": "Unit of time" }, UNITS, 60);
  const version = input({ name: "version", class: "mono", pattern: "[0-9a-f]{40}" });
  const plan = await ask({
    title: "Undo changes",
    body: [
      el("div.joined", {}, field("Undo the last", amount), unit),
      field("Or go back to a version", version, "40 hex digits."),
      field("Only keys that begin with", input({ name: "prefix", value: prefix, class: "mono" })),
    ],
    action: "Preview",
    submit(form) {
      const time = Date.now() - form.get("amount") * form.get("unit") * 1000;
      return planOf(namespace, form.get("version") || Math.max(0, time), form.get("prefix"));
    },
  });
  if (!plan) return;
  const { at, keys, first, marks } = plan;
  const since = typeof at === "string" ? "this version" : dateTime(at);
  const waiting = marks.others.map(waitsFor);
  if (keys.length === 0 && marks.undone.length === 0) {
    return inform("Nothing to undo", note([`No key differs from ${since}.`, ...waiting].join(" ")));
  }
  const total = (what) => keys.filter((key) => sinceOf(key) === what).length;
  const counts = [
    `${count(total("changed"), "key")} changed`,
    `${number(total("deleted"))} deleted`,
    `${number(total("created"))} created`,
  ];
  const expiring = keys.filter((key) => expiresSoon(key.then)).length;
  const body = [
    el("p", {}, el("strong", {}, `Since ${since}: ${counts.join(", ")}.`)),
    table("First differences", first, {
      Key: (key) => clamped(shown(key.name)),
      Since: (key) => key.since,
      Now: (key) => clamped(key.now),
      "After the undo": (key) => clamped(key.then),
    }),
    keys.length > first.length && note(`And ${number(keys.length - first.length)} more.`),
    marks.undone.length > 0 &&
      note(`This undoes ${count(marks.undone.length, "unfinished change")}, so sync goes on.`),
    expiring > 0 &&
      note(`Earlier values that expire just now, and do not return: ${number(expiring)}.`),
  ];
  const question = { title: "Undo these changes?", action: "Undo", isDangerous: true };
  if (!(await ask({ ...question, body, isWide: true }))) return;
  await runJob("Undo", "undone", async (job) => {
    const writes = [];
    for (const changed of keys) {
      if (job.stopped.aborted) return;
      const { name: key, now } = changed;
      const [old, replaced] = await Promise.all([
        earlier(namespace, changed),
        now && session.client.get(namespace.id, key, { version: now.version }),
      ]);
      job.showFound(writes.push({ key, now, old, replaced }));
    }
    const save = (which, valueOf) => {
      const name = `${namespace.title}-${which}.json`;
      const line = (key, it) => lineOf(key, it.bytes, keptOf(it));
      saveLines(name, writes.filter(valueOf).map((write) => line(write.key, valueOf(write))));
      job.notes.push(`The history may lack the ${which} values. They are in ${shown(name)}.`);
    };
    const bytesOf = ({ key, replaced }) => (replaced ? historyBytes(key, replaced) : 0);
    const holds = await historyHolds(namespace);
    const isHeld = holds(writes.reduce((sum, write) => sum + bytesOf(write), 0));
    if (!isHeld) save("replaced", (write) => write.replaced);
    const notes = job.notes.length;
    await writeBack(job, namespace, ["undo", at], writes);
    const isWhole = job.isComplete && job.notes.length === notes; // no key was left alone
    for (const mark of marks.undone) {
      const problem = isWhole ? await bringBack(namespace, { key: mark.name, now: mark }) : true;
      if (problem) job.notes.push(waitsFor(mark));
    }
    job.notes.push(...waiting);
    if (keys.length === 0) return;
    if (!job.isComplete) save("earlier", (write) => write.old);
    await session.client.listAt(namespace.id, plan.version, { prefix: keys[0].name }).then(
      () => job.notes.push(`To undo this undo, go back to the version ${plan.version}.`),
      () => isHeld && save("replaced", (write) => write.replaced),
    );
  });
}

function waitsFor(mark) {
  return `Sync waits until another change is complete, or until you delete ${shown(mark.name)}.`;
}

// Write earlier values back: at once if they fit into one write, and otherwise with a mark.
export async function writeBack(job, namespace, action, writes) {
  const bytesOf = ({ key, old }) =>
    (old?.bytes.length ?? 0) + byteLength(JSON.stringify([key, old?.metadataText, old?.headers]));
  const operations = writes.filter(({ old, now }) => old || now).map(operationOf);
  const change = { namespace, action, keys: writes.map(({ key }) => key) };
  if (operations.length > 1 && batchesOf(writes, bytesOf).length === 1 && !job.stopped.aborted) {
    const error = await session.client.write(namespace.id, operations).then(() => null, (it) => it);
    // After these errors, the other keys must still be written.
    if (!["precondition_failed", "bad_expiry"].includes(error?.code)) {
      return writeWhole(job, change, [writes], () => error && Promise.reject(error));
    }
  }
  // New keys and larger values wait for the other writes, which make room within a quota.
  const grows = ({ old, now }) => Boolean(old) && (!now || old.bytes.length > now.size);
  let room = Promise.resolve();
  const sorted = writes.toSorted((a, b) => grows(a) - grows(b));
  const deletes = new Set(writes.filter(({ old, now }) => !old && now).slice(0, 255));
  change.room = [...deletes].map(operationOf);
  return writeWhole(job, change, oneByOne(sorted), ([write], hasMadeRoom) => {
    if (hasMadeRoom && deletes.has(write)) return null;
    if (grows(write)) return room.then(() => bringBack(namespace, write));
    const sent = bringBack(namespace, write);
    room = Promise.allSettled([room, sent]);
    return sent;
  });
}

export function operationOf({ key, old, now }) {
  const write = old ? { op: "put", value: old.bytes, ...keptOf(old) } : { op: "delete" };
  return { key, ...write, ...unchangedSince(now) };
}

// Return the marks of bulk changes. Those in `undone` have begun after `at`, within the prefix.
async function marksOf(namespace, at, prefix) {
  const marks = { undone: [], others: [] };
  const start = JSON.stringify(prefix).slice(0, -1);
  const earlier = new Set();
  const own = allowedPrefixes("").map((each) => each && SCOPED_PREFIX + each);
  for (const names of own[0] ? own : [IMPORT_PREFIX, ROLLOUT_KEY]) {
    let cursor = null;
    do {
      const page = await listAt(namespace, at, { prefix: names, cursor });
      for (const mark of page.keys) requireWhole(mark, prefix);
      for (const mark of page.keys) if (mark.then) earlier.add(mark.name);
      cursor = page.cursor;
    } while (cursor);
  }
  for (const mark of await listMarks(namespace)) {
    const isWithin = (mark.value ?? "").startsWith(asciiOnly(start));
    marks[isWithin && !earlier.has(mark.name) ? "undone" : "others"].push(mark);
  }
  return marks;
}

// Refuse a time within a change, unless its mark still holds `kvp2p sync` back.
function requireWhole({ name, then, now }, prefix) {
  if (concerns(name, prefix) && then?.metadata?.incomplete && !now?.metadata?.incomplete) {
    throw new Error(
      "at that time, an import or another change of many keys was only half done. " +
        "Choose an earlier time",
    );
  }
}

function listAt(namespace, at, options) {
  return session.client.listAt(namespace.id, at, options).catch((error) => {
    throw error.code === "history_too_short" ? tooShort(error.message) : error;
  });
}

// Return the keys that differ, texts for the first ones, and the version of the latest write.
async function planOf(namespace, at, prefix) {
  const marks = await marksOf(namespace, at, prefix);
  const keys = [];
  let [cursor, version] = [null, null];
  do {
    const page = await listAt(namespace, at, { prefix, changed: true, cursor });
    keys.push(...page.keys.filter((key) => !key.name.startsWith(RESERVED_PREFIX)));
    version = page.version;
    cursor = page.cursor;
  } while (cursor);
  const lacking = keys.find((key) => key.then && !key.then.hasValue);
  if (lacking) throw lacks(lacking);
  const first = keys.slice(0, KEYS_SHOWN_MAX).map(async (key) => ({
    name: key.name,
    since: sinceOf(key),
    now: await described(namespace, key.name, key.now),
    then: expiresSoon(key.then) ? "-" : await described(namespace, key.name, key.then),
  }));
  return { at, keys, marks, version, first: await Promise.all(first) };
}

function sinceOf({ then, now }) {
  if (!then) return "created";
  return now ? "changed" : "deleted";
}

export function expiresSoon(value) {
  return Boolean(value?.expiresAt) && value.expiresAt * 1000 < Date.now() + EXPIRES_SOON_MS;
}

function tooShort(message) {
  return new Error(`${message}. ${OTHER_WAYS}`);
}

function lacks({ name }) {
  return tooShort(`the history of this node lacks the earlier value of ${shown(name)}`);
}

async function described(namespace, key, info) {
  if (!info) return "-";
  const { version, expiresAt } = info;
  const isShort = info.size <= TEXT_BYTES_MAX;
  const value = isShort && (await session.client.get(namespace.id, key, { version }));
  const text = value ? textOf(value.bytes) : null;
  const metadata = value ? metadataText(value) : JSON.stringify(info.metadata);
  const parts = [
    text === null ? size(info.size) : `"${shown(text)}"`,
    metadata && `metadata ${shown(metadata)}`,
    ...headerLines(info),
    expiresAt && `expires ${dateTime(expiresAt * 1000)}`,
  ];
  return parts.filter(Boolean).join(", ");
}

// Return the earlier value of a key, or null if it had none, or if it has expired meanwhile.
async function earlier(namespace, key) {
  if (!key.then) return null;
  const { version } = key.then;
  const value = await session.client.get(namespace.id, key.name, { version });
  if (value || expiresSoon(key.then)) return value;
  throw lacks(key);
}

// Give a key its `old` value, or none. Return a sentence if it no longer has the version of `now`.
export async function bringBack(namespace, { key, old, now }) {
  const { client } = session;
  const condition = unchangedSince(now);
  const remove = () => now && client.delete(namespace.id, key, condition);
  const put = () =>
    client
      .put(namespace.id, key, old.bytes, { ...keptOf(old), ...condition })
      .catch((error) => (error.code === "bad_expiry" ? remove() : Promise.reject(error)));
  try {
    await (old ? put() : remove());
    return null;
  } catch (error) {
    if (error.code !== "precondition_failed") throw error;
    return `${shown(key)} has changed meanwhile, and was left alone.`;
  }
}
