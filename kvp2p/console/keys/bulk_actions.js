// Deletes, restores, copies or expires selected keys. Each resolves to whether all went well.

import { ask } from "../dialogs.js";
import { el } from "../dom.js";
import { expiresIn, expiryField } from "../duration.js";
import { count, number, shown } from "../format.js";
import { admin, rightsIn, session } from "../session.js";
import { choice, field, input, note, select } from "../widgets.js";
import { allowedParts, batchesOf, keysOf, oneByOne, runJob } from "./job.js";
import { RESERVED_PREFIX } from "./reserved_keys.js";
import { byteLength, keptOf } from "./values.js";
import { saveOldValues, writeWhole } from "./whole_change.js";

const NAMES_SHOWN_MAX = 8;
const GONE = "Keys that no longer exist were skipped.";

export function summaryOf(selection) {
  const prefixes = selection.filter((entry) => entry.isPrefix).length;
  const keys = selection.length - prefixes;
  if (selection[0].name === "") return "all keys";
  const ofPrefixes = `${number(prefixes)} ${prefixes === 1 ? "prefix" : "prefixes"}`;
  return [keys && count(keys, "key"), prefixes && ofPrefixes].filter(Boolean).join(", ");
}

function listOf(namespace, selection) {
  const item = ({ name, isPrefix }) =>
    name === ""
      ? el("li", {}, `all keys of ${shown(namespace.title)}`)
      : el("li", {}, isPrefix && "all keys that begin with ", el("code", {}, shown(name)));
  const more = selection.length - NAMES_SHOWN_MAX;
  const first = selection.slice(0, NAMES_SHOWN_MAX);
  return el("ul", {}, first.map(item), more > 0 && el("li", {}, `and ${number(more)} more`));
}

// Only the keys that were counted are deleted, even if more are written meanwhile.
export async function deleteKeys(namespace, selection) {
  const closed = new AbortController();
  const title = el("span", { "aria-live": "polite" }, "Counting the keys …");
  const progress = el("p.note", { hidden: true });
  const ready = keysOf(namespace, selection, closed.signal, (found) => {
    if (found % 1_000) return;
    progress.hidden = false;
    progress.textContent = `Found ${count(found, "key")} …`;
  }).then((found) => {
    progress.hidden = true;
    title.textContent = `Delete ${count(found.length, "key")}?`;
    return found;
  });
  const body = [listOf(namespace, selection), progress];
  const isWanted = await ask({ title, body, action: "Delete", isDangerous: true, ready });
  closed.abort();
  if (!isWanted) return false;
  return runJob("Delete", "deleted", async (job) => {
    const keys = await ready;
    const deletes = (batch) => batch.map((key) => ({ op: "delete", key }));
    const room = deletes(keys.slice(0, 255));
    await saveOldValues(job, namespace, keys);
    const change = { namespace, action: ["delete", selection], keys, room };
    await writeWhole(job, change, batchesOf(keys, byteLength), async (batch) => {
      await session.client.write(namespace.id, deletes(batch));
    });
  });
}

export async function restoreKeys(namespace, selection) {
  const { client } = session;
  const body = [listOf(namespace, selection), note("Each deleted key gets its last value back.")];
  if (!(await ask({ title: "Restore these keys?", body, action: "Restore" }))) return false;
  return runJob("Restore", "restored", async (job) => {
    const found = [];
    for (const { name: prefix, isPrefix } of allowedParts(selection)) {
      let cursor = null;
      do {
        if (job.stopped.aborted) return;
        // In a list with the key as its prefix, the key itself comes first.
        const query = { prefix, cursor, limit: isPrefix ? null : 1 };
        const page = await client.listDeleted(namespace.id, query);
        const own = page.keys.find((key) => key.name === prefix) ?? { name: prefix };
        for (const { name, version } of isPrefix ? page.keys : [own]) {
          // An old mark that returns would stop `kvp2p sync`.
          if (!name.startsWith(RESERVED_PREFIX)) job.showFound(found.push({ key: name, version }));
        }
        cursor = isPrefix && page.cursor;
      } while (cursor);
    }
    const reason = "Keys that exist again, or whose value is gone, were skipped.";
    const change = { namespace, action: ["restore", selection], keys: found.map(({ key }) => key) };
    await writeWhole(job, change, oneByOne(found), async ([{ key, version }]) => {
      const value = version && (await client.get(namespace.id, key, { version }));
      if (!value) return reason;
      return client
        .put(namespace.id, key, value.bytes, { ...keptOf(value), ifExists: false })
        .then(() => null, skipping({ precondition_failed: reason, bad_expiry: reason }));
    });
  });
}

export async function copyKeys(namespace, selection) {
  const { client } = session;
  const { namespaces } = await admin("GET", "self").catch(() => ({ namespaces: [namespace] }));
  const writable = namespaces.filter(({ id }) => rightsIn(id).write);
  const targets = writable.map(({ id, title }) => [id, shown(title)]);
  const old = commonPrefix(selection);
  const hint = old ? `It replaces \`${shown(old)}\`.` : "It is put before each key.";
  const wish = await ask({
    title: "Copy these keys",
    body: [
      listOf(namespace, selection),
      field("To the namespace", select({ name: "target" }, targets, namespace.id)),
      field("New prefix", input({ name: "prefix", value: old, class: "mono" }), hint),
      choice({ name: "overwrite" }, "Overwrite keys that exist"),
    ],
    action: "Copy",
    submit(form) {
      const { target, prefix, overwrite } = Object.fromEntries(form);
      if (target !== namespace.id || prefix !== old) return { target, prefix, overwrite };
      throw new Error("choose another namespace or another prefix");
    },
  });
  if (!wish) return false;
  return runJob("Copy", "copied", async (job) => {
    const keys = await job.keysOf(namespace, selection);
    const copyOf = (key) => wish.prefix + key.slice(old.length);
    // Otherwise the result would depend on the order of the writes.
    const originals = new Set(wish.target === namespace.id ? keys : []);
    const target = writable.find(({ id }) => id === wish.target);
    const copies = keys.map(copyOf);
    if (wish.overwrite) await saveOldValues(job, target, copies);
    const change = { namespace: target, action: ["copy", selection, wish.prefix], keys: copies };
    await writeWhole(job, change, oneByOne(keys), async ([key]) => {
      if (originals.has(copyOf(key))) return "Copies that would replace an original were skipped.";
      const value = await client.get(namespace.id, key);
      if (!value) return GONE;
      const options = { ...keptOf(value), ifExists: wish.overwrite ? undefined : false };
      return client.put(wish.target, copyOf(key), value.bytes, options).then(
        () => null,
        skipping({
          precondition_failed: "Keys that exist already were skipped.",
          bad_expiry: "Keys that expired meanwhile were skipped.",
        }),
      );
    });
  });
}

export async function expireKeys(namespace, selection) {
  const { client } = session;
  const wish = await ask({
    title: "Change when these keys expire",
    body: [
      listOf(namespace, selection),
      expiryField({ chosen: "in" }),
      note("Each key is written again, with its value, metadata and headers."),
    ],
    action: "Change",
    submit: (form) => ({ expiresIn: expiresIn(form), expiresAt: null }),
  });
  if (!wish) return false;
  return runJob("Expire", "changed", async (job) => {
    const keys = await job.keysOf(namespace, selection);
    await saveOldValues(job, namespace, keys);
    const change = { namespace, action: ["expire", selection], keys };
    await writeWhole(job, change, oneByOne(keys), async ([key]) => {
      const value = await client.get(namespace.id, key);
      if (!value) return GONE;
      const options = { ...keptOf(value), ...wish, ifVersion: value.version };
      return client.put(namespace.id, key, value.bytes, options).then(
        () => null,
        skipping({ precondition_failed: "Keys that changed meanwhile were skipped." }),
      );
    });
  });
}

// Return a handler that turns the errors with these codes into reasons for skipping a key.
function skipping(reasons) {
  return (error) => reasons[error.code] ?? Promise.reject(error);
}

// Return a selected prefix if it is the only entry. Otherwise the folder that contains all entries.
function commonPrefix(selection) {
  let prefix = selection[0].name;
  if (selection.length === 1 && selection[0].isPrefix) return prefix;
  while (!selection.every(({ name }) => name.startsWith(prefix))) prefix = prefix.slice(0, -1);
  return prefix.slice(0, prefix.lastIndexOf("/") + 1);
}
