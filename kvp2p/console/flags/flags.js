// The page of feature flags: the namespaces that have them, or the flags of one.

import { ask } from "../dialogs.js";
import { el, fill, patch } from "../dom.js";
import { poll } from "../live.js";
import { problemArea } from "../problems.js";
import { admin, flagsUrl, session } from "../session.js";
import { button, empty, field, heading, input, note, table } from "../widgets.js";
import { flagList } from "./flag_list.js";

const POLL_MS = 10_000;

export function flagsPage(root, signal, name) {
  if (name) flagList(root, signal, name);
  else if (session.may.read) namespacesOfFlags(root, signal);
  else askForNamespace(root);
}

// A token that may only evaluate cannot list namespaces. It may know the ids of its own.
function askForNamespace(root) {
  const { namespaces, only_in: onlyIn } = session.token;
  const [id] = onlyIn?.evaluate ?? namespaces ?? [];
  const name = input({ value: id, required: true });
  function onsubmit(event) {
    event.preventDefault();
    location.hash = `/flags/${encodeURIComponent(name.value)}`;
  }
  const open = el("button.primary", {}, "Open");
  fill(
    root,
    heading(1, "Flags"),
    note("This token may evaluate flags. It cannot see their rules, or list the namespaces."),
    el("form.content.ask-namespace", { onsubmit }, field("Namespace", name, "Title or id."), open),
  );
}

function namespacesOfFlags(root, signal) {
  const [problem, list] = [problemArea(), el("div")];
  const refresh = poll(load, POLL_MS, problem, signal);
  const isAdmin = session.may.delete_namespaces;
  fill(
    root,
    heading(1, "Flags", isAdmin && button("Add namespace", add, { kind: "primary" })),
    note("In these namespaces, each key is a feature flag. Programs use them through OpenFeature."),
    problem.element,
    list,
  );

  async function load() {
    const { namespaces } = await admin("GET", "self", { signal });
    const marked = namespaces.filter((namespace) => namespace.has_flags);
    marked.sort((first, second) => first.title.localeCompare(second.title));
    const columns = {
      Namespace: ({ title }) => el("a", { href: `#/flags/${encodeURIComponent(title)}` }, title),
      "Base URL for providers": ({ title }) => el("span.id.breaks", {}, flagsUrl(title)),
    };
    patch(list, marked.length ? table("Namespaces", marked, columns) : empty("No flags yet"));
  }

  async function add() {
    const hint = "A new namespace, or one whose values are all valid flags.";
    await ask({
      title: "Add a namespace of flags",
      body: field("Title", input({ name: "title", required: true }), hint),
      action: "Add",
      async submit(form) {
        const [title, { client }] = [form.get("title"), session];
        const found = (await client.namespaces()).find((namespace) => namespace.title === title);
        const { id } = found ?? (await client.createNamespace(title));
        await admin("PUT", `namespaces/${id}/flags`, { body: { has_flags: true } });
      },
    });
    refresh();
  }
}
