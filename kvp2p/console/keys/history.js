// `kvp2p history` and `restore-key`.

import { ask, inform } from "../dialogs.js";
import { el, fill, patch } from "../dom.js";
import { dateTime, size } from "../format.js";
import { rightsIn, session } from "../session.js";
import { badge, button, heading, note, segments, table, toast } from "../widgets.js";
import { diffView } from "./diff.js";
import { valueView } from "./value_view.js";
import { keptOf, unchangedSince } from "./values.js";

const PAGE_VERSIONS = 10;
const REQUEST_VERSIONS_MAX = 1_000;
const ASK_AGAIN_MS = 10_000; // after a member has not answered

// `load(present)` takes the value that the page shows, or null, and returns the versions.
// `refresh` must call it.
export function historyView(namespace, key, refresh, signal) {
  const { client } = session;
  const may = rightsIn(namespace.id);
  const element = el("section.content.history");
  let wanted = PAGE_VERSIONS;
  let asked = new Map(); // the versions with the answers of the members
  let isAsking = false;
  let askAfter = 0;
  let draw;

  // A member may be silent for seconds, so the table does not wait for the authors.
  async function askForAuthors(versions) {
    const isOpen = ({ version }) =>
      !asked.has(version) || (asked.get(version).silentMembers?.length && Date.now() > askAfter);
    if (isAsking || !may.write || !versions.some(isOpen)) return;
    isAsking = true;
    const answers = new Map(versions.map((past) => [past.version, past]));
    try {
      for (const past of await fetchVersions(wanted, true)) answers.set(past.version, past);
      asked = answers;
      askAfter = Date.now() + ASK_AGAIN_MS;
    } catch {
      return; // the next refresh asks again
    } finally {
      isAsking = false;
    }
    draw();
  }

  async function fetchVersions(count, authors) {
    const versions = [];
    let cursor = null;
    do {
      const limit = Math.min(count - versions.length, REQUEST_VERSIONS_MAX);
      const page = await client.history(namespace.id, key, { authors, limit, cursor, signal });
      versions.push(...page.versions);
      cursor = page.cursor;
    } while (cursor && versions.length < count);
    return versions;
  }

  async function load(present) {
    const versions = await fetchVersions(wanted + 1); // one more, for the diff of the last row
    draw = () => show(versions, present);
    draw();
    return versions;
  }

  function show(versions, present) {
    const open = (past) => {
      const label = `Show the version of ${dateTime(past.timeMs)}`;
      const before = versions[versions.indexOf(past) + 1];
      return button("Show", () => showVersion(past, before, present), { kind: "quiet", label });
    };
    const columns = {
      Time: (past) => el("time", {}, dateTime(past.timeMs)),
      Event: (past) => [past.event, " ", past.current && badge("current", "accent")],
      Size: (past) => (past.size === undefined ? "-" : size(past.size)),
      By: may.write && ((past) => author(past.by ? past : (asked.get(past.version) ?? past))),
      "": (past) =>
        past.event === "put" && (past.hasValue ? open(past) : el("span.note", {}, "not kept")),
    };
    const more = () => {
      wanted *= 3;
      refresh();
    };
    patch(
      element,
      heading(3, "History"),
      versions.length
        ? table("History", versions.slice(0, wanted), columns)
        : note("The log of this node has no version of this key."),
      versions.length > wanted && button("Show older versions", more),
    );
    askForAuthors(versions.slice(0, wanted));
  }

  async function showVersion({ version, timeMs: time, current }, before, present) {
    const title = `Version of ${dateTime(time)}`;
    const read = (version) => client.get(namespace.id, key, { version, signal });
    let old, older;
    try {
      old = await read(version);
      // This version can be shown and restored without the one before it.
      older = before?.hasValue && (await read(before.version).catch(() => null));
    } catch (error) {
      return signal.aborted || inform(title, note(error.message));
    }
    if (!old) return inform(title, note("This node no longer has this version."));
    const body = [changesView(older, old, !current && present), valueView(old)];
    if (current || !may.write) return inform(title, body, { isWide: true });
    const options = { ...keptOf(old), ...unchangedSince(present) };
    const isRestored = await ask({
      title,
      body,
      action: "Restore this version",
      isWide: true,
      submit: () =>
        client.put(namespace.id, key, old.bytes, options).catch((error) => {
          if (error.code !== "precondition_failed") throw error;
          throw new Error("the key has changed, so nothing was restored. Cancel, and look again");
        }),
    });
    if (isRestored) toast("Restored.");
    refresh();
  }

  return { element, load };
}

export function author({ by, silentMembers }) {
  const doubt = by?.isUnverified ? ", claimed by an edge" : "";
  if (by?.subject) return `${by.subject} (${by.rule}${doubt})`;
  if (by) return by.token;
  if (!silentMembers) return "-";
  const text = silentMembers.length ? `no answer from ${silentMembers.join(", ")}` : "unknown";
  return el("span.note", {}, text);
}

function changesView(older, value, present) {
  const bases = { "What it changed": older, "What a restore changes": present };
  const names = Object.keys(bases).filter((name) => bases[name]);
  if (names.length === 0) return null;
  const content = el("div.content");
  const show = (name) => fill(content, diffView(bases[name], value));
  show(names[0]);
  const title = names[1] ? segments("Compare", names, names[0], show) : el("h3", {}, names[0]);
  return [title, content, el("h3", {}, "This version")];
}
