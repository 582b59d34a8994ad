// Shows the difference that one change has made, and undoes it.
//
// Keeps true: each key is written only if it still has the version that the dialog knew. If a key
// has changed again, the dialog shows what the undo would replace, and needs a tick. An atomic
// write is undone by one, unless the earlier values are too large for that.

import { ask, inform } from "../dialogs.js";
import { el, fill } from "../dom.js";
import { changesView } from "../flags/words.js";
import { count, dateTime, shown } from "../format.js";
import { VALUE_BYTES_MAX, diffView } from "../keys/diff.js";
import { author } from "../keys/history.js";
import { batchesOf, runJob } from "../keys/job.js";
import { bringBack, expiresSoon, operationOf, writeBack } from "../keys/undo.js";
import { byteLength } from "../keys/values.js";
import { problemArea } from "../problems.js";
import { ROLLOUT_KEY } from "../keys/reserved_keys.js";
import { mayWriteKey, session } from "../session.js";
import { badge, choice, facts, note, toast } from "../widgets.js";

const OPEN_KEYS_MAX = 5; // of more keys, each loads its values when the person opens it
const CHANGED_AGAIN = "a key has changed again, so nothing was undone. Cancel, and look again";
const IN_ROLLOUT = "A rollout holds this namespace. It may fail if you change a key now.";

// Return a word for what a write has done to a key, and the kind of its badge.
export function eventOf({ before, after, isBeforeUnknown, isSame }) {
  if (isSame) return ["same"];
  if (!after) return ["deleted", "bad"];
  if (isBeforeUnknown) return ["written"];
  return before ? ["changed", "accent"] : ["created", "good"];
}

export async function showChange(namespace, change, authored) {
  const title = `Change of ${dateTime(change.timeMs)}`;
  const mayUndo = change.keys.every(({ name }) => mayWriteKey(namespace.id, name));
  const keys = change.keys.filter(needsUndo);
  const obstacle = obstacleTo(change.keys, keys);
  const overtaken = mayUndo && !obstacle ? keys.filter(isOvertaken) : [];
  const body = [
    facts({
      By: (authored.by || authored.silentMembers) && author(authored),
      Version: el("span.id.breaks", {}, change.version),
    }),
    change.keys.map((key) =>
      keySection(namespace, key, {
        isOpen: change.keys.length <= OPEN_KEYS_MAX,
        showsUndo: overtaken.includes(key),
      }),
    ),
  ];
  if (!mayUndo || obstacle) {
    return inform(title, [body, mayUndo && note(obstacle)], { isWide: true });
  }
  const isAtomic = batchesOf(keys, bytesOf).length === 1;
  const warnings = el("div.content", {}, warningsOf(keys, isAtomic).map(warning));
  warnOfRollout(namespace, warnings);
  const names = overtaken.length === 1 ? "this key" : count(overtaken.length, "key");
  const consent = choice({ required: true }, `Also replace the later change of ${names}`);
  const isWanted = await ask({
    title,
    body: [body, warnings, overtaken.length > 0 && consent],
    action: "Undo this change",
    isDangerous: true,
    isWide: true,
    submit: () => (isAtomic ? undoAtOnce(namespace, keys) : true),
  });
  if (isWanted && isAtomic) toast("Undone.");
  else if (isWanted) await undoOneByOne(namespace, keys);
}

// Return the earlier value that an undo brings back. Without one, the undo deletes the key.
function targetOf({ before }) {
  return before && !expiresSoon(before) ? before : null;
}

function needsUndo(key) {
  return !key.isSame && targetOf(key)?.version !== key.now?.version;
}

function isOvertaken({ after, now }) {
  const hasExpired = !now && expiresSoon(after);
  return after?.version !== now?.version && !hasExpired;
}

function obstacleTo(allKeys, keys) {
  if (allKeys[0].isBeforeUnknown) {
    return "This cannot be undone: the history does not reach so far.";
  }
  if (keys.length === 0) return "There is nothing to undo.";
  const lacking = keys.find((key) => targetOf(key)?.hasValue === false);
  return lacking && `This cannot be undone: ${lacksValue(lacking)}.`;
}

function lacksValue({ name }) {
  return `this node no longer has the earlier value of ${shown(name)}`;
}

function warningsOf(keys, isAtomic) {
  const expired = keys.filter((key) => key.before && !targetOf(key));
  return [
    keys[0].hasOtherKeys && "The write also has keys outside the prefix. They stay as they are.",
    !isAtomic && "The earlier values are too large for one atomic write. They return one by one.",
    ...expired.map(({ name }) => `The undo deletes ${shown(name)}: its earlier value has expired.`),
  ].filter(Boolean);
}

function warning(text) {
  return el("p.warning", {}, text);
}

async function warnOfRollout(namespace, warnings) {
  // A token with prefixes may not read the record. The undo does not depend on it.
  const record = await session.client.get(namespace.id, ROLLOUT_KEY).catch(() => null);
  if (record) warnings.append(warning(IN_ROLLOUT));
}

function keySection(namespace, key, { isOpen, showsUndo }) {
  const problem = problemArea();
  const content = el("div.content");
  const later = showsUndo && badge("changed again", "warn");
  const name = el("span.mono", {}, shown(key.name));
  const summary = el("summary", {}, badge(...eventOf(key)), " ", name, " ", later);
  const section = el("details", { open: isOpen }, summary, problem.element, content);
  section.ontoggle = () => {
    if (section.open && !content.firstChild) load().then(problem.clear, onFailure);
  };
  return section;

  async function load() {
    fill(content, note("Loading …"));
    const compare = (from, to) => difference(namespace, key.name, from, to);
    fill(
      content,
      key.isBeforeUnknown && note("The history does not say what the key had before."),
      !(key.isBeforeUnknown && !key.after) && (await compare(key.before, key.after)),
      showsUndo && el("h3", {}, "What the undo changes now"),
      showsUndo && (await compare(key.now, targetOf(key))),
    );
  }

  function onFailure(error) {
    fill(content);
    problem.show(error);
  }
}

// `from` and `to` describe values, as in a list. Each is missing if the key had no value.
async function difference(namespace, name, from, to) {
  if (!from && !to) return note("The key had no value.");
  const read = async (state) => {
    if (!state) return null;
    if (state.size > VALUE_BYTES_MAX) return unread(state);
    const { version } = state;
    return (await session.client.get(namespace.id, name, { version })) ?? unread(state);
  };
  const values = await Promise.all([from, to].map(read));
  const isGone = values.some((value) => value && !value.bytes && value.size <= VALUE_BYTES_MAX);
  const hasWords = namespace.has_flags && values.every((value) => !value || value.bytes);
  return [
    isGone && note("A value has expired, or is no longer kept."),
    hasWords && changesView("Changes in words", ...values.map((value) => value?.text() ?? null)),
    diffView(...values),
  ];
}

function unread(state) {
  return { ...state, metadataText: state.metadata == null ? null : JSON.stringify(state.metadata) };
}

// Return at least the size that the undo of a key has for the limit of an atomic write.
function bytesOf(key) {
  const { size = 0, metadata, headers } = targetOf(key) ?? {};
  return size + byteLength(JSON.stringify([key.name, metadata, headers]));
}

async function writeFor(namespace, key) {
  const version = targetOf(key)?.version;
  const old = version ? await session.client.get(namespace.id, key.name, { version }) : null;
  if (version && !old && targetOf(key)) throw new Error(`${lacksValue(key)}; nothing was undone`);
  return { key: key.name, old, now: key.now };
}

// All values are read before the first write, because the writes fill the history.
async function writesFor(namespace, keys) {
  const writes = [];
  for (const key of keys) writes.push(await writeFor(namespace, key));
  return writes;
}

async function undoAtOnce(namespace, keys) {
  const writes = await writesFor(namespace, keys);
  if (writes.length === 1) {
    if (await bringBack(namespace, writes[0])) throw new Error(CHANGED_AGAIN);
    return;
  }
  await session.client.write(namespace.id, writes.map(operationOf)).catch((error) => {
    throw error.code === "precondition_failed" ? new Error(CHANGED_AGAIN) : error;
  });
}

function undoOneByOne(namespace, keys) {
  return runJob("Undo", "undone", async (job) => {
    const writes = await writesFor(namespace, keys);
    await writeBack(job, namespace, ["undo", keys.map((key) => key.name)], writes);
  });
}
