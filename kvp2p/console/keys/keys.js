// One namespace: its keys on the left, the open key on the right. The query of the address has
// `prefix`, `view` and `key`, so that links and the back button work.

import { el, fill, patch } from "../dom.js";
import { editFlag } from "../flags/editor.js";
import { count, shown } from "../format.js";
import { partOf, poll, watch } from "../live.js";
import { problemArea } from "../problems.js";
import { admin, allowedPrefixes, rightsIn, session } from "../session.js";
import { button, choice, empty, heading, input, segments } from "../widgets.js";
import { copyKeys, deleteKeys, expireKeys, restoreKeys, summaryOf } from "./bulk_actions.js";
import { exportKeys, importKeys } from "./import_export.js";
import { editKey } from "./key_editor.js";
import { KeyList } from "./key_list.js";
import { keyView } from "./key_view.js";
import { undoKeys } from "./undo.js";

const COUNT_POLL_MS = 5_000;
const VIEWS = ["Tree", "List", "Deleted"];
const TYPING_PAUSE_MS = 120;

export function keysPage(root, signal, title) {
  const problem = problemArea();
  const size = el("span.note");
  const actions = el("div.actions");
  const content = el("div");
  const path = [el("a", { href: "#/keys" }, "Namespaces"), " / ", shown(title)];
  const show = (namespace, part) => browse(namespace, { actions, content, onChange }, part);
  const onLoad = (namespace) => (size.textContent = namespace ? count(namespace.keys, "key") : "");
  const onChange = withNamespace(title, { actions, content, problem, show, onLoad }, signal);
  fill(root, heading(1, path, size, actions), problem.element, content);
}

// Call `show(namespace, signal)` again whenever another namespace has the title. Returns a function
// that looks the title up at once.
export function withNamespace(title, { actions, content, problem, show, onLoad }, signal) {
  let shownId;
  let part = partOf(signal);
  return poll(load, COUNT_POLL_MS, problem, signal);

  async function load() {
    const target = `self?title=${encodeURIComponent(title)}`;
    const { namespaces } = await admin("GET", target, { signal });
    const namespace = namespaces.find((listed) => listed.title === title);
    onLoad?.(namespace);
    if ((namespace?.id ?? null) === shownId) return;
    shownId = namespace?.id ?? null;
    part.abort();
    part = partOf(signal);
    fill(actions);
    if (namespace) show(namespace, part.signal);
    else fill(content, empty("This token sees no namespace with this title"));
  }
}

export function changesLink({ title }) {
  const href = `#/changes/${encodeURIComponent(title)}`;
  return !session.node.is_edge && el("a.to-page", { href }, "Recent changes");
}

function queryNow() {
  return Object.fromEntries(new URLSearchParams(location.hash.split("?")[1]));
}

function hrefWith(changes) {
  const entries = Object.entries({ ...queryNow(), ...changes }).filter(([, value]) => value);
  const query = String(new URLSearchParams(entries)).replaceAll("%2F", "/");
  return location.hash.split("?")[0] + (query && `?${query}`);
}

function browse(namespace, { actions, content, onChange }, signal) {
  const may = rightsIn(namespace.id);
  const path = location.hash.split("?")[0];
  let list, typing;
  let query = null;
  let [listPart, keyPart] = [partOf(signal), partOf(signal)];
  const problem = problemArea();
  const search = input({
    type: "search",
    "aria-label": "Search keys",
    "aria-keyshortcuts": "/",
    placeholder: "Search keys",
    oninput() {
      clearTimeout(typing);
      const apply = () => signal.aborted || change({ prefix: search.value });
      typing = setTimeout(apply, TYPING_PAUSE_MS);
    },
  });
  const views = segments("Show keys as", VIEWS, "Tree", (name) =>
    change({ view: name !== "Tree" && name.toLowerCase() }),
  );
  const everything = () => ({ name: list.prefix, isPrefix: true });
  const all = choice({ onchange: ({ target }) => list.selectAll(target.checked) }, "");
  const live = el("span.live");
  const bulk = el("div.actions.bulk", { role: "group", "aria-label": "Selected keys" });
  const rows = el("div.rows");
  const open = el("section.panel.open", { "aria-label": "Open key" });
  const keys = el(
    "section.panel.found",
    { "aria-label": "Keys" },
    el("div.search", { role: "search" }, search, views),
    el("div.selection", {}, all, live),
    bulk,
    rows,
  );
  const panes = el("div.panes", {}, keys, open);
  fill(content, problem.element, panes);
  fill(
    actions,
    changesLink(namespace),
    button("Export all", () => exportKeys(namespace, [{ name: "", isPrefix: true }])),
    may.write && button("Import", () => importKeys(namespace)),
    may.write && button("Undo", () => undoKeys(namespace, list.prefix)),
    may.write && button(namespace.has_flags ? "New flag" : "New key", create, { kind: "primary" }),
  );
  addEventListener("hashchange", follow, { signal });
  addEventListener("keydown", onShortcut, { signal });
  follow();

  function change(changes) {
    history.replaceState(null, "", hrefWith(changes));
    follow();
  }

  function follow() {
    if (location.hash.split("?")[0] !== path) return;
    const before = query;
    query = queryNow();
    if (!before || before.prefix !== query.prefix || before.view !== query.view) showList();
    if (!before || before.key !== query.key) showKey(Boolean(before));
  }

  function showList() {
    const { prefix = "", view, key: openKey } = query;
    const chosen = Math.max(0, VIEWS.findIndex((name) => name.toLowerCase() === view));
    listPart.abort();
    listPart = partOf(signal);
    list = new KeyList({
      namespace,
      prefix,
      openKey,
      problem,
      isTree: chosen === 0,
      isDeleted: view === "deleted",
      hrefOf: (key) => hrefWith({ key }),
      onSelect: showSelection,
      signal: listPart.signal,
    });
    const onKey = (key) => {
      list.changed(key);
      onChange();
    };
    // A watch has one prefix, and a browser has too few connections for several watches.
    const allowed = allowedPrefixes("");
    const watched = allowed.find((start) => prefix.startsWith(start)) ?? allowed[0];
    const scope = allowed.length > 1 ? ` for ${shown(watched)}` : "";
    watch(namespace.id, watched, listPart.signal, onKey, (isLive) => {
      live.textContent = isLive ? `live${scope}` : "not live";
      live.classList.toggle("connected", isLive);
    });
    if (search.value !== prefix) search.value = prefix;
    views.querySelectorAll("input")[chosen].checked = true;
    fill(rows, list.element);
    showSelection();
  }

  function showSelection() {
    const { selection } = list;
    const acted = list;
    const act = (text, action) =>
      button(text, async () => {
        if (await action(namespace, selection)) acted.selectAll(false);
        acted.changed(null);
      });
    list.markSelected(all.firstChild, everything());
    all.lastChild.textContent = `Select all${selection.length ? ` (${summaryOf(selection)})` : ""}`;
    patch(
      bulk,
      selection.length > 0 && list.isDeleted && may.write && act("Restore", restoreKeys),
      selection.length > 0 && !list.isDeleted && [
        act("Export", exportKeys),
        [
          session.may.write && act("Copy", copyKeys),
          may.write && [act("Expire", expireKeys), act("Delete", deleteKeys)],
        ],
      ],
    );
  }

  function showKey(takesFocus) {
    const { key } = query;
    const previous = keys.querySelector("[aria-current]");
    keyPart.abort();
    keyPart = partOf(signal);
    list.markOpen(key);
    panes.classList.toggle("has-key", Boolean(key));
    const back = button("Back to the keys", closeKey, { kind: "quiet back" });
    const help = "Press `/` to search, the arrow keys to move, and `Esc` to close a key.";
    if (key) fill(open, back, keyView(namespace, key, keyPart.signal));
    else fill(open, empty("No key is open", help));
    if (takesFocus) (key ? open.querySelector("h2") : (previous ?? search)).focus();
  }

  function closeKey() {
    location.hash = hrefWith({ key: null });
  }

  async function create() {
    const at = { prefix: list.prefix };
    const key = await (namespace.has_flags ? editFlag(namespace.id, at) : editKey(namespace, at));
    if (key) location.hash = hrefWith({ key });
  }

  function onShortcut(event) {
    if (event.target.closest("dialog") || event.target === search) return;
    if (event.key === "Escape" && query.key) closeKey();
    if (event.key === "/") {
      event.preventDefault();
      search.focus();
    }
  }
}
