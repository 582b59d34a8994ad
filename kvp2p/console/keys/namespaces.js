// `kvp2p namespace list`, `create`, `delete` and `undelete`.

import { ask } from "../dialogs.js";
import { el, fill, patch } from "../dom.js";
import { count, dateTime, number, shown, size } from "../format.js";
import { poll } from "../live.js";
import { problemArea } from "../problems.js";
import { admin, request, session } from "../session.js";
import {
  badge, button, clamped, empty, field, heading, input, note, rowButton, table, toast,
} from "../widgets.js";
import { editKey } from "./key_editor.js";

const POLL_MS = 5_000;
const ROWS_WITHOUT_FILTER_MAX = 12;
const ROWS_MAX = 500; // a browser takes seconds to draw 20 000

export function namespacesPage(root, signal) {
  const { client, may } = session;
  if (!may.read) return writeOnlyPage(root);
  let namespaces = [];
  let deleted = [];
  const problem = problemArea();
  const list = el("div");
  const deletedList = el("section");
  const words = { "aria-label": "Filter", placeholder: "Filter" };
  const filter = input({ type: "search", ...words, hidden: true, oninput: draw });
  const add = may.create_namespaces && button("Create namespace", create, { kind: "primary" });
  const refresh = poll(load, POLL_MS, problem, signal);
  fill(root, heading(1, "Namespaces", filter, add), problem.element, list, deletedList);

  async function load() {
    ({ namespaces } = await admin("GET", "self", { signal }));
    namespaces.sort((first, second) => first.title.localeCompare(second.title));
    if (may.delete_namespaces && !session.node.is_edge) {
      ({ namespaces: deleted } = await admin("GET", "deleted-namespaces", { signal }));
    }
    filter.hidden = namespaces.length + deleted.length <= ROWS_WITHOUT_FILTER_MAX && !filter.value;
    draw();
  }

  function draw() {
    const wanted = filter.value.toLowerCase();
    const matches = ({ title }) => title.toLowerCase().includes(wanted);
    const rows = namespaces.filter(matches);
    const removeButton = (namespace) =>
      rowButton("Delete", shown(namespace.title), () => remove(namespace));
    const columns = {
      Title: ({ title }) => el("a", { href: hrefOf(title) }, clamped(shown(title))),
      Keys: ({ keys }) => number(keys),
      Storage:
        namespaces.some((namespace) => namespace.bucket_threshold || namespace.is_moving) &&
        storageOf,
      "History since": !session.node.is_edge && historyOf,
      ID: ({ id }) => el("span.id", {}, id),
      "": may.delete_namespaces && removeButton,
    };
    const hint = may.create_namespaces && "Each key belongs to a namespace. Create the first one.";
    const none = wanted ? empty("No title matches") : empty("This token sees no namespaces", hint);
    patch(list, rows.length ? firstRows("Namespaces", rows, columns) : none);
    drawDeleted(deleted.filter(matches));
  }

  function drawDeleted(rows) {
    const columns = {
      Title: ({ title }) => clamped(shown(title)),
      Keys: ({ keys }) => number(keys),
      Size: ({ bytes }) => size(bytes),
      Deleted: (namespace) => dateTime(namespace.deleted_at * 1000),
      "Kept until": (namespace) => dateTime(namespace.kept_until * 1000),
      "": (namespace) => [
        rowButton("Undelete", shown(namespace.title), () => undelete(namespace)),
        rowButton("Delete forever", shown(namespace.title), () => removeForever(namespace)),
      ],
    };
    const section = [
      heading(2, "Deleted namespaces", note("They take disk space while they are kept.")),
      firstRows("Deleted namespaces", rows, columns),
    ];
    patch(deletedList, rows.length ? section : []);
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

  async function remove(namespace) {
    const question = `Delete ${shown(namespace.title)} with all its keys?`;
    const text =
      "By default, it can be undeleted for seven days. If deleted namespaces exceed the quota of " +
      "their account, the oldest go forever.";
    const send = () => client.deleteNamespace(namespace.id);
    const warning = await queueWarning(namespace);
    return confirmDelete(namespace, question, text, "Delete", send, warning);
  }

  async function queueWarning({ id }) {
    const asked = request("GET", `/sites?namespace=${id}`, { secret: session.secret, signal });
    const { sites } = await asked.catch(() => ({ sites: [] })); // the token may lack the right
    const queuing = sites.filter((site) => site.may_queue).length;
    return (
      queuing > 0 &&
      `Edges of ${count(queuing, "site")} may queue writes here. Such a write then waits, and ` +
        "holds up all later writes of its edge, until you undelete the namespace or delete it " +
        "forever."
    );
  }

  function removeForever(namespace) {
    const question = `Delete ${shown(namespace.title)} forever?`;
    const send = () => admin("DELETE", `namespaces/${namespace.id}`);
    const text = "This cannot be undone. If queued writes wait for it, they are rejected.";
    return confirmDelete(namespace, question, text, "Delete forever", send);
  }

  async function confirmDelete({ title, keys }, question, text, action, send, warning) {
    const isDeleted = await ask({
      title: question,
      body: [
        el("p", {}, `It has ${count(keys, "key")}. ${text}`),
        warning && el("p.warning", {}, warning),
        field("Type the title to confirm", input({ name: "title", required: true })),
      ],
      action,
      isDangerous: true,
      submit(form) {
        if (form.get("title") === shown(title)) return send();
        throw new Error("this is not the title. Nothing was deleted");
      },
    });
    if (isDeleted) toast("Deleted.");
    refresh();
  }

  async function undelete({ id, title, keys }) {
    const isTaken = namespaces.some((namespace) => namespace.title === title);
    const hint = isTaken && "Another namespace has this title now. Choose a new one.";
    const isBack = await ask({
      title: `Undelete ${shown(title)}?`,
      body: [
        el("p", {}, `It comes back with ${count(keys, "key")}, and its tokens work again.`),
        field("Title", input({ name: "title", required: true, value: title }), hint),
      ],
      action: "Undelete",
      submit: (form) =>
        admin("POST", `namespaces/${id}/undelete`, { body: { title: form.get("title") } }),
    });
    if (isBack) toast("Undeleted.");
    refresh();
  }
}

function firstRows(name, rows, columns) {
  const more = `These are ${ROWS_MAX} of ${number(rows.length)}. The filter finds the others.`;
  return [table(name, rows.slice(0, ROWS_MAX), columns), rows.length > ROWS_MAX && note(more)];
}

function storageOf({ bucket_threshold: threshold, is_moving: isMoving }) {
  const storage = threshold ? `bucket above ${size(threshold)}` : "local";
  return [storage, " ", isMoving && badge("moving", "accent")];
}

function historyOf({ history_since_ms: sinceMs }) {
  if (sinceMs === undefined) return "unknown"; // an older member has answered
  return sinceMs ? dateTime(Math.ceil(sinceMs / 1000) * 1000) : "its creation";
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
