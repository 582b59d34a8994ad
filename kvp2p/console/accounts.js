// `kvp2p account list`, `create` and `quota`.

import { ask } from "./dialogs.js";
import { el, fill, patch } from "./dom.js";
import { number, size } from "./format.js";
import { poll } from "./live.js";
import { problemArea } from "./problems.js";
import { admin, session } from "./session.js";
import { badge, button, field, heading, input, note, rowButton, table, toast } from "./widgets.js";

const POLL_MS = 10_000;
const NEARLY_FULL = 0.9; // as in `kvp2p status`
const QUOTAS = {
  bytes: ["Bytes", "A key counts as its name, value and metadata, plus 48 bytes."],
  keys: ["Keys", "Expired keys count until they are purged."],
  tokens: ["Tokens", "Expired tokens count until they are revoked."],
  namespaces: ["Namespaces"],
};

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
    accounts.sort((first, second) => first.name.localeCompare(second.name));
    const columns = {
      Name: ({ id, name }) => [name, " ", id === session.token.account && badge("yours")],
      ID: ({ id }) => el("span.id", {}, id),
      ...Object.fromEntries(
        Object.entries(QUOTAS).map(([name, [title]]) => [
          title,
          (account) => usedOfQuota(account, name),
        ]),
      ),
      "": (account) => rowButton("Quota", account.name, () => changeQuota(account).then(refresh)),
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

function usedOfQuota({ usage, quota }, name) {
  const [used, limit, show] = [usage[name], quota[name], name === "bytes" ? size : number];
  if (limit === null) return show(used);
  const warning = used >= limit ? "full" : used >= NEARLY_FULL * limit && "nearly full";
  return [`${show(used)} of ${show(limit)} `, warning && badge(warning, "bad")];
}

async function changeQuota({ id, name, quota }) {
  // The first account has no quota of tokens.
  const names = Object.keys(QUOTAS).filter((name) => name !== "tokens" || quota.tokens !== null);
  const box = (name) => input({ type: "number", name: name, min: 0, value: quota[name] ?? "" });
  const valueIn = (form) => (name) => [name, form.get(name) === "" ? null : Number(form.get(name))];
  const isChanged = await ask({
    title: `Quota of ${name}`,
    body: [
      names.map((name) => field(QUOTAS[name][0], box(name), QUOTAS[name][1])),
      note("An empty field restores the default, which is no limit for bytes and keys."),
    ],
    action: "Save",
    submit: (form) =>
      admin("PUT", `accounts/${id}/quota`, { body: Object.fromEntries(names.map(valueIn(form))) }),
  });
  if (isChanged) toast("Saved.");
}
