// `kvp2p token list`, `create` and `revoke`, and `kvp2p trust list`.

import { ask, inform } from "./dialogs.js";
import { el, fill, patch } from "./dom.js";
import { expiresIn, expiryField } from "./duration.js";
import { count, dateTime, number, shown } from "./format.js";
import { poll } from "./live.js";
import { problemArea } from "./problems.js";
import { admin, session } from "./session.js";
import {
  badge, button, choice, clamped, field, group, heading, input, note, rowButton, secretField,
  select, table, toast,
} from "./widgets.js";

const POLL_MS = 10_000;
const NAMED_MAX = 20;
const WHAT_IS_COUNTED = "The last use is a day in UTC, at a member. Edges are not counted.";
const PERMISSIONS = {
  read: "get and list keys, read metrics",
  write: "put and delete keys; does not include read",
  evaluate: "evaluate feature flags without seeing their rules",
  metrics: "read /metrics, and no key",
  admin: "all of this, and namespaces, tokens and status",
};
// The label, the hint and the permissions of each option of `kvp2p token create`.
const RIGHTS = {
  read: ["Read", "", ["read"]],
  write: ["Read and write", "", ["read", "write"]],
  write_only: ["Write only", "", ["write"]],
  evaluate: ["Evaluate flags", "", ["evaluate"]],
  admin: ["Administer", "Not together with other namespaces.", ["admin"]],
};

export function tokensPage(root, signal) {
  const problem = problemArea();
  const actions = el("div");
  const list = el("div");
  const trust = el("section");
  let pages = 1;
  const refresh = poll(load, POLL_MS, problem, signal);
  fill(root, heading(1, "Tokens", actions), problem.element, list, trust);

  async function load() {
    const read = (path) => admin("GET", path, { signal });
    const [lasting, signedIn, { accounts }, { rules }] = await Promise.all([
      readTokens("signed_in=false", { pages, signal }),
      readTokens("signed_in=true", { pages, signal }),
      read("accounts"),
      read("trust"),
    ]);
    const tokens = [...lasting.tokens, ...signedIn.tokens];
    const hasMore = lasting.hasMore || signedIn.hasMore;
    const titles = { ...lasting.titles, ...signedIn.titles };
    const titleOf = (id) => (id in titles ? shown(titles[id]) : id.slice(0, 8));
    const names = new Map(accounts.map(({ id, name }) => [id, name]));
    const tokenNames = new Map([...tokens, ...rules].map(({ id, name }) => [id, name]));
    const unlisted = (id) => (hasMore ? id : `${id} (revoked)`);
    const parentOf = (id) => (id ? clamped(tokenNames.get(id) ?? unlisted(id)) : "none");
    const admins = lasting.hasMore ? [] : tokens.filter(administers);
    const revokeButton = (token) =>
      admins.length === 1 && admins[0] === token
        ? el("span.note", {}, "last admin token")
        : rowButton("Revoke", token.name, () => revoke(token).then(refresh));
    const columns = {
      Name: ({ id, name }) => [
        clamped(name),
        el("span.id", {}, id, " "),
        id === session.token.id && badge("yours"),
      ],
      Account: accounts.length > 1 && (({ account }) => clamped(names.get(account) ?? account)),
      Permissions: ({ permissions }) => permissions.join(", "),
      Namespaces: (token) => clamped(scopes(token, titleOf)),
      Prefixes: tokens.some((token) => token.prefixes) &&
        (({ prefixes }) =>
          clamped(prefixes?.map((prefix) => shown(prefix)).join(", ") ?? "all keys")),
      "Write prefixes": tokens.some((token) => token.write_prefixes) &&
        ((token) => clamped(writePrefixes(token, titleOf))),
      Expires: expiry,
      "Last used": lastUse,
      Parent: ({ ancestors }) => parentOf(ancestors?.at(-1)),
      Limits: limits,
      "": revokeButton,
    };
    const onCreate = () => create(accounts).then(refresh);
    patch(actions, button("Create token", onCreate, { kind: "primary" }));
    const more = hasMore && [note("There are more tokens."), button("Show more", showMore)];
    patch(list, table("Tokens", tokens, columns), more, note(WHAT_IS_COUNTED));
    patch(trust, rules.length > 0 && trustRules(rules));
  }

  function showMore() {
    pages *= 2;
    refresh();
  }
}

// Return the tokens of the first pages for a query, and the titles of their namespaces.
async function readTokens(query, { pages = Infinity, ...options }) {
  const found = { tokens: [], titles: {}, hasMore: true };
  for (let read = 0, after = ""; found.hasMore && read < pages; read += 1) {
    const page = await admin("GET", `tokens?${query}${after}`, options);
    found.tokens.push(...page.tokens);
    Object.assign(found.titles, page.titles);
    found.hasMore = page.cursor !== null;
    after = `&cursor=${page.cursor}`;
  }
  return found;
}

function trustRules(rules) {
  const pairs = (object) => Object.entries(object).map((pair) => pair.join("="));
  const rights = (rule) => [
    ...rule.permissions.map(
      (name) => `${name}: ${(rule.only_in[name] ?? rule.namespaces)?.join(", ") ?? "all"}`,
    ),
    ...rule.prefixes.map((prefix) => `prefix ${shown(prefix)}`),
    ...pairs(rule.write_prefixes).map((pair) => `write prefix ${shown(pair)}`),
  ];
  const columns = {
    Name: ({ name }) => name,
    Issuer: ({ issuer }) => clamped(issuer),
    Claims: ({ claims }) => clamped(pairs(claims).map(shown).join(", ")),
    Rights: (rule) => clamped(rights(rule).join("; ")),
    Expires: expiry,
    "Live tokens": (rule) => number(rule.live_tokens),
  };
  return [heading(2, "Trust rules"), table("Trust rules", rules, columns)];
}

function scopes({ namespaces, only_in: onlyIn = {} }, titleOf) {
  const titles = (ids) => ids?.map(titleOf).join(", ") ?? "all";
  const narrowed = Object.entries(onlyIn).map(([name, ids]) => `${name} limited to ${titles(ids)}`);
  return [titles(namespaces), ...narrowed].join("; ");
}

function isOver(token) {
  return token.expires_at !== null && token.expires_at * 1000 <= Date.now();
}

function administers(token) {
  const isOwn = token.account === session.token.account;
  const isLasting = !token.rule && !isOver(token);
  return isOwn && token.permissions.includes("admin") && !token.namespaces && isLasting;
}

function expiry(token) {
  if (token.expires_at === null) return "never";
  return [dateTime(token.expires_at * 1000), " ", isOver(token) && badge("over", "bad")];
}

function writePrefixes({ write_prefixes: byNamespace = {} }, titleOf) {
  const pairs = Object.entries(byNamespace).flatMap(([id, prefixes]) =>
    prefixes.map((prefix) => `${titleOf(id)}=${shown(prefix)}`),
  );
  return pairs.join(", ") || "none";
}

function lastUse({ last_used_at: day, is_unused: isUnused, rule }) {
  if (day) return el("time", {}, new Date(day * 1000).toISOString().slice(0, 10));
  if (rule) return "-";
  return isUnused ? "never" : "unknown";
}

function limits({ requests_per_second: requests, bytes_per_second: bytes, addresses }) {
  const rates = [requests && `${number(requests)} requests/s`, bytes && `${number(bytes)} bytes/s`];
  return [...rates, ...(addresses ?? [])].filter(Boolean).join(", ") || "none";
}

async function create(accounts) {
  const own = session.token.account;
  const account = select({ name: "account" }, accounts.map(({ id, name }) => [id, name]), own);
  const titles = ([name, [label, hint]]) => field(label, el("textarea", { name, rows: 1 }), hint);
  const permission = ([value, hint]) =>
    choice({ name: "permission", value, checked: value === "read" }, value, hint);
  const rate = (name) => input({ type: "number", name, min: 1 });
  const created = await ask({
    title: "Create token",
    body: [
      field("Name", input({ name: "name", required: true })),
      group("Permissions in all namespaces", Object.entries(PERMISSIONS).map(permission)),
      accounts.length > 1 && field("Account", account),
      el(
        "details",
        { ontoggle: uncheckPermissions },
        el("summary", {}, "Rights in single namespaces"),
        note("One title in each line. Such a token cannot administer the cluster."),
        Object.entries(RIGHTS).map(titles),
      ),
      field(
        "Prefixes",
        el("textarea", { name: "prefixes", rows: 2 }),
        "One in each line. The token may use only keys with these prefixes. Empty means all keys.",
      ),
      expiryField(),
      note("The token inherits the expiry, rates and addresses of your own, or has less."),
      session.token.rule &&
        el("p.warning", {}, "It ends with your sign-in. A lasting token needs a lasting admin."),
      el(
        "details",
        {},
        el("summary", {}, "Limits"),
        field("Requests per second", rate("requests"), "At each node."),
        field("Bytes per second", rate("bytes"), "Requests and responses together, at each node."),
        field(
          "Addresses",
          input({ name: "addresses", placeholder: "10.0.0.0/8, !10.0.0.1" }),
          "Ranges that may use the token. With a `!` before it, a range that may not.",
        ),
      ),
    ],
    action: "Create",
    submit: (form) => admin("POST", "tokens", { body: fieldsOf(form) }),
  });
  if (!created) return;
  const hint = "Store the token now: it cannot be shown again.";
  await inform(`Created ${created.name}`, secretField("Token", created.token, hint));
}

// The permission that is checked at first would open all other namespaces.
function uncheckPermissions({ target }) {
  const boxes = target.closest("form").querySelectorAll("[name=permission]");
  if (target.open) for (const box of boxes) box.checked = false;
}

function fieldsOf(form) {
  const everywhere = form.getAll("permission");
  const onlyIn = {};
  for (const [name, [, , permissions]] of Object.entries(RIGHTS)) {
    const titles = form.get(name).match(/[^\r\n]+/g);
    for (const permission of titles ? permissions : []) {
      if (!everywhere.includes(permission)) (onlyIn[permission] ??= []).push(...titles);
    }
  }
  const seconds = expiresIn(form);
  return {
    name: form.get("name"),
    permissions: [...everywhere, ...Object.keys(onlyIn)],
    account: form.get("account"),
    only_in: onlyIn,
    prefixes: form.get("prefixes").match(/[^\r\n]+/g),
    expires_at: seconds && Math.floor(Date.now() / 1000) + seconds,
    requests_per_second: Number(form.get("requests")) || null,
    bytes_per_second: Number(form.get("bytes")) || null,
    addresses: form.get("addresses").match(/[^\s,]+/g),
  };
}

// Return the valid tokens and trust rules that end with a token only if the person says so, or null
// if no leader confirms the list. See `children_to_decide` in cli/admin/grants.py.
async function childrenToDecide({ id }) {
  const list = await admin("GET", `access?granted_by=${id}`).catch(() => null);
  const own = session.token;
  const keepsOwn = !own.rule && own.ancestors?.includes(id);
  const isChild = (grant) =>
    ["token", "trust-rule"].includes(grant.kind) && grant.created_by.includes(id) &&
    !(grant.expires_at && isOver(grant)) &&
    !(keepsOwn && [grant.id, ...grant.created_by].includes(own.id));
  return list && list.grants.filter(isChild);
}

function namesOf(children) {
  const names = children.slice(0, NAMED_MAX).map(({ name }) => name);
  return names.join(", ") + (children.length > NAMED_MAX ? ", and others" : "");
}

// No answer is chosen at first, and the form cannot be sent without one.
function childrenChoice(children) {
  const answer = (value, text, hint) =>
    choice({ type: "radio", name: "children", value, required: true }, text, hint);
  const legend = children
    ? `It has ${count(children.length, "descendant")}: ${namesOf(children)}`
    : "Its descendants cannot be listed now";
  return group(
    legend,
    answer("true", "Revoke them too", "if the token was stolen"),
    answer("false", "Keep them", "if you only replace it"),
  );
}

async function revoke(token) {
  const related = await readTokens(`related_to=${token.id}`, { linearizable: true }).catch(
    () => null,
  );
  const tokens = related?.tokens.filter(({ id }) => id !== token.id) ?? [];
  const children = tokens.filter(({ ancestors }) => ancestors?.includes(token.id));
  const undecided = token.rule ? [] : await childrenToDecide(token);
  const subject = token.subject?.split(" as ").at(-1); // a token of "ana as ben" belongs to ben
  const others = tokens.filter((other) => !children.includes(other));
  const isRevoked = await ask({
    title: `Revoke ${token.name}?`,
    body: [
      el("p", {}, "Each node refuses the token as soon as it has received the revocation."),
      token.id === session.token.id && el("p", {}, "You use this token, and will be signed out."),
      undecided?.length !== 0 && childrenChoice(undecided),
      token.rule && children.length > 0 &&
        el("p", {}, `This also revokes its descendants: ${namesOf(children)}.`),
      token.rule && !related && note("The other tokens of its subject cannot be listed now."),
      session.token.ancestors?.includes(token.id) &&
        note("Your own token stays, with its descendants."),
      others.length > 0 && [
        el("p.warning", {}, `${shown(subject)} keeps ${count(others.length, "other token")}.`),
        note("`kvp2p trust sign-out` revokes all tokens of a person or a job."),
      ],
    ],
    action: "Revoke",
    isDangerous: true,
    // Without a question, this includes descendants: a thief may create one meanwhile.
    submit: (form) =>
      admin("DELETE", `tokens/${token.id}?with_children=${form.get("children") ?? "true"}`),
  });
  if (!isRevoked) return;
  toast("Revoked.");
  if (token.id !== session.token.id) await showAccessLeft(token);
}

async function showAccessLeft(token) {
  const title = `Access that ${token.name} has granted goes on`;
  const command = `\`kvp2p access --granted-by ${token.id}\``;
  const list = await admin("GET", `access?granted_by=${token.id}`).catch(() => null);
  if (!list) return inform(title, note(`It cannot be listed now. Use ${command}.`));
  const grants = list.grants.filter(({ kind }) => kind !== "token");
  if (grants.length === 0) return;
  const columns = {
    Kind: ({ kind }) => kind,
    Name: ({ id, name }) => clamped(name || id),
    Access: ({ scope }) => clamped(scope),
    "To end it": (grant) => el("code", {}, grant.end_command),
  };
  const more = grants.length > NAMED_MAX && note(`${command} lists all ${grants.length}.`);
  const body = [table("Access", grants.slice(0, NAMED_MAX), columns), more];
  await inform(title, body, { isWide: true });
}
