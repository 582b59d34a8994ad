// `kvp2p namespace list`, `create` and `delete`.

import { ask } from "../dialogs.js";
import { el, fill, patch } from "../dom.js";
import { count, number, shown } from "../format.js";
import { poll } from "../live.js";
import { problemArea } from "../problems.js";
import { admin, session } from "../session.js";
import {
  button, clamped, empty, field, heading, input, rowButton, table, toast,
} from "../widgets.js";
import { editKey } from "./key_editor.js";

const POLL_MS = 5_000;
const ROWS_WITHOUT_FILTER_MAX = 12;

export function namespacesPage(root, signal) {
  const { client, may } = session;
  if (!may.read) return writeOnlyPage(root);
  let namespaces = [];
  const problem = problemArea();
  const list = el("div");
  const words = { "aria-label": "Filter", placeholder: "Filter" };
  const filter = input({ type: "search", ...words, hidden: true, oninput: draw });
  const add = may.create_namespaces && button("Create namespace", create, { kind: "primary" });
  const refresh = poll(load, POLL_MS, problem, signal);
  fill(root, heading(1, "Namespaces", filter, add), problem.element, list);

  async function load() {
    ({ namespaces } = await admin("GET", "self", { signal }));
    namespaces.sort((one, other) => one.title.localeCompare(other.title));
    filter.hidden = namespaces.length <= ROWS_WITHOUT_FILTER_MAX && !filter.value;
    draw();
  }

  function draw() {
    const wanted = filter.value.toLowerCase();
    const rows = namespaces.filter(({ title }) => title.toLowerCase().includes(wanted));
    const removeButton = (one) => rowButton("Delete", shown(one.title), () => remove(one));
    const columns = {
      Title: ({ title }) => el("a", { href: hrefOf(title) }, clamped(shown(title))),
      Keys: ({ keys }) => number(keys),
      ID: ({ id }) => el("span.id", {}, id),
      "": may.delete_namespaces && removeButton,
    };
    const hint = may.create_namespaces && "Each key belongs to a namespace. Create the first one.";
    const none = wanted ? empty("No title matches") : empty("This token sees no namespaces", hint);
    patch(list, rows.length ? table("Namespaces", rows, columns) : none);
  }

  async function create() {
    const created = await ask({
      title: "Create namespace",
      body: field("Title", input({ name: "title", required: true }), "Unique in the account."),
      action: "Create",
      submit: (form) => client.createNamespace(form.get("title")),
    });
    if (created) location.hash = hrefOf(created.title);
  }

  async function remove({ id, title, keys }) {
    const name = shown(title);
    const isDeleted = await ask({
      title: `Delete ${name} with all its keys?`,
      body: [
        el("p", {}, `It has ${count(keys, "key")}. This cannot be undone.`),
        field("Type the title to confirm", input({ name: "title", required: true })),
      ],
      action: "Delete",
      isDangerous: true,
      submit(form) {
        if (form.get("title") === name) return client.deleteNamespace(id);
        throw new Error("this is not the title. Nothing was deleted");
      },
    });
    if (isDeleted) toast("Deleted.");
    refresh();
  }
}

function hrefOf(title) {
  return `#/keys/${encodeURIComponent(title)}`;
}

function writeOnlyPage(root) {
  fill(
    root,
    heading(1, "Keys", button("New key", () => editKey(null, {}), { kind: "primary" })),
    empty("This token may write, but not read", "So it cannot list namespaces or keys."),
  );
}
