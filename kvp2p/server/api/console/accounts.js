// `kvp2p account list` and `create`.

import { ask } from "./dialogs.js";
import { el, fill, patch } from "./dom.js";
import { poll } from "./live.js";
import { problemArea } from "./problems.js";
import { admin, session } from "./session.js";
import { badge, button, field, heading, input, note, table, toast } from "./widgets.js";

const POLL_MS = 10_000;

export function accountsPage(root, signal) {
  const problem = problemArea();
  const list = el("div");
  const refresh = poll(load, POLL_MS, problem, signal);
  fill(
    root,
    heading(1, "Accounts", button("Create account", create, { kind: "primary" })),
    note("An account has its own namespaces and tokens. Tokens of other accounts cannot see them."),
    problem.element,
    list,
  );

  async function load() {
    const { accounts } = await admin("GET", "accounts", { signal });
    accounts.sort((one, other) => one.name.localeCompare(other.name));
    const columns = {
      Name: ({ id, name }) => [name, " ", id === session.token.account && badge("yours")],
      ID: ({ id }) => el("span.id", {}, id),
    };
    patch(list, table("Accounts", accounts, columns));
  }

  async function create() {
    const created = await ask({
      title: "Create account",
      body: field("Name", input({ name: "name", required: true }), "Accounts cannot be deleted."),
      action: "Create",
      submit: (form) => admin("POST", "accounts", { body: { name: form.get("name") } }),
    });
    if (created) toast(`Created ${created.name}. The account has no token yet.`);
    refresh();
  }
}
