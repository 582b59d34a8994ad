// The recent changes of one namespace, the newest first. The address is #/changes/NAMESPACE.

import { el, fill, patch } from "../dom.js";
import { count, dateTime, fromNow, shown } from "../format.js";
import { author } from "../keys/history.js";
import { withNamespace } from "../keys/keys.js";
import { undoKeys } from "../keys/undo.js";
import { pacedPoll, partOf, watch } from "../live.js";
import { problemArea } from "../problems.js";
import { allowedPrefixes, rightsIn, session } from "../session.js";
import {
  badge, button, clamped, empty, heading, input, newId, note, rowButton, table,
} from "../widgets.js";
import { eventOf, showChange } from "./change_dialog.js";
import { Authors, readChanges } from "./change_list.js";

const PAGE_CHANGES = 25;
const CHANGES_MAX = 1_000; // each refresh loads all that are shown
const KEYS_SHOWN_MAX = 3;
const POLL_MS = 10_000; // for the ages and the authors; a watch reports the changes
const TYPING_PAUSE_MS = 250;
const GIVEN_UP =
  "Too many other keys were written lately, so earlier changes may be missing. Each key has its " +
  "own history.";
const NO_AUTHOR =
  "The audit log names those who have signed in. For other tokens, set `keys = \"writes\"` under " +
  "`[audit]`.";

export function changesPage(root, signal, title) {
  const problem = problemArea();
  const actions = el("div.actions");
  const content = el("div.content.changes");
  const keys = el("a", { href: `#/keys/${encodeURIComponent(title)}` }, shown(title));
  const path = [el("a", { href: "#/keys" }, "Namespaces"), " / ", keys, " / Recent changes"];
  fill(root, heading(1, path, actions), problem.element, content);
  if (session.node.is_edge) return fill(content, empty("Only a member lists recent changes"));
  const show = (namespace, part) => filteredList(namespace, { actions, content }, part);
  withNamespace(title, { actions, content, problem, show }, signal);
}

function filteredList(namespace, { actions, content }, signal) {
  const allowed = allowedPrefixes("");
  const choices = el("datalist", { id: newId() }, allowed.map((value) => el("option", { value })));
  const list = el("div.content");
  let part = partOf(signal);
  let typing;
  const filter = input({
    type: "search",
    value: allowed[0],
    list: allowed[0] && choices.id,
    "aria-label": "Only keys that begin with",
    placeholder: "Only keys that begin with",
    oninput() {
      clearTimeout(typing);
      typing = setTimeout(show, TYPING_PAUSE_MS);
    },
  });
  const undoSince = button("Undo since a time", () => undoKeys(namespace, filter.value));
  const limit = `This token reads only keys that begin with ${allowed.map(shown).join(" or ")}.`;
  fill(actions, filter, choices, rightsIn(namespace.id).write && undoSince);
  fill(content, allowed[0] !== "" && el("p.note", {}, limit), list);
  show();

  function show() {
    if (signal.aborted) return;
    part.abort();
    part = partOf(signal);
    fill(list, changeList(namespace, filter.value, part.signal));
  }
}

function changeList(namespace, prefix, signal) {
  const may = rightsIn(namespace.id);
  const problem = problemArea();
  const element = el("div.content.stale-after-problem");
  const authors = new Authors(namespace, prefix, signal, draw);
  let wanted = PAGE_CHANGES;
  let found = null;
  const refresh = pacedPoll(load, POLL_MS, problem, signal);
  watch(namespace.id, prefix, signal, refresh);
  return [problem.element, element];

  async function load() {
    // The first search of a long log takes seconds, so it shows what it has found.
    const onProgress = found ? () => {} : update;
    update(await readChanges(namespace, { prefix, wanted, signal, onProgress }));
    if (may.write) authors.askFor(found.changes);
  }

  function update(result) {
    found = result;
    draw();
  }

  function draw() {
    const { changes, hasMore, isSearching, hasGivenUp, completeSinceMs } = found;
    const open = (change) => showChange(namespace, change, authors.of(change)).then(refresh);
    const columns = {
      Keys: (change) => keysCell(namespace, change),
      When: ({ timeMs }) => [
        el("time", {}, dateTime(timeMs)),
        el("span.note.age", {}, ` ${fromNow(Math.min(timeMs, Date.now() - 1))}`),
      ],
      By: may.write && ((change) => author(authors.of(change))),
      "": (change) => {
        const about = `the change of ${shown(change.keys[0].name)} at ${dateTime(change.timeMs)}`;
        return rowButton("Show", about, () => open(change));
      },
    };
    const more = () => {
      wanted = Math.min(CHANGES_MAX, wanted * 3);
      refresh();
    };
    const isCut = completeSinceMs > 0 && (!hasMore || changes.at(-1)?.timeMs <= completeSinceMs);
    const reach = `The history of this node reaches back to ${dateTime(completeSinceMs)}.`;
    patch(
      element,
      changes.length > 0 && table("Recent changes", changes, columns),
      changes.length === 0 && !isSearching && !hasGivenUp && empty("No recent changes"),
      hasGivenUp && note(GIVEN_UP),
      isSearching && note("Loading …"),
      hasMore && wanted < CHANGES_MAX && button("Show older changes", more),
      hasMore && wanted === CHANGES_MAX && note("To see older changes, choose a prefix."),
      isCut && !isSearching && !hasGivenUp && note(`${reach} Earlier changes may be missing.`),
      changes.some((change) => authors.of(change).silentMembers?.length === 0) && note(NO_AUTHOR),
    );
  }
}

function keysCell(namespace, { keys, isRollout }) {
  const line = (key) => {
    const query = new URLSearchParams({ key: key.name });
    const href = `#/keys/${encodeURIComponent(namespace.title)}?${query}`;
    const name = el("a.mono", { href }, clamped(shown(key.name)));
    return el("div.changed", {}, badge(...eventOf(key)), name);
  };
  const rest = keys.length - KEYS_SHOWN_MAX;
  const remarks = [
    rest > 0 && `and ${count(rest, "more key")}`,
    keys[0].hasOtherKeys && "with keys outside the prefix",
    isRollout ? "by a rollout" : (keys.length > 1 || keys[0].hasOtherKeys) && "in one atomic write",
  ].filter(Boolean);
  return [keys.slice(0, KEYS_SHOWN_MAX).map(line), remarks.length > 0 && note(remarks.join(", "))];
}
