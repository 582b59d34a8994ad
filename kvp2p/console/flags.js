// Feature flags: the namespaces that have them, and the flags of one with their results.

import { ask } from "./dialogs.js";
import { el, fill, patch } from "./dom.js";
import { shown } from "./format.js";
import { editKey } from "./keys/key_editor.js";
import { jsonProblem, keptOf, parseExact } from "./keys/values.js";
import { poll, refresher, watch } from "./live.js";
import { problemArea } from "./problems.js";
import { admin, evaluateFlags, flagsUrl, rightsIn, session } from "./session.js";
import { badge, button, clamped, empty, field, heading, input, note } from "./widgets.js";
import { rowButton, table } from "./widgets.js";

const POLL_MS = 10_000;

export function flagsPage(root, signal, name) {
  (name ? flagsOf : namespacesOfFlags)(root, signal, name);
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

function flagsOf(root, signal, namespace) {
  const { client, token } = session;
  const may = rightsIn(namespace);
  const prefixes = token.prefixes?.length ? token.prefixes : [""];
  const [problem, failure] = [problemArea(), problemArea()];
  const list = el("div");
  const refresh = refresher(load, problem, signal);
  const context = el("textarea.mono", { rows: 2, spellcheck: "false", oninput: refresh });
  context.value = '{"targetingKey": "ada"}';
  const act = (work) => () => work().then(failure.clear, failure.show).then(refresh);
  const create = act(() => editKey({ id: namespace }, { prefix: prefixes[0] }));
  const title = [el("a", { href: "#/flags" }, "Flags"), " / ", namespace];
  const tryBox = field("Try a context", context, "The column Result shows what this user gets.");
  fill(
    root,
    heading(1, title, may.write && button("New flag", create, { kind: "primary" })),
    el("div.content", {}, tryBox, problem.element, failure.element, list),
  );
  // A browser has too few connections to watch each of several prefixes.
  if (prefixes.length === 1) watch(namespace, prefixes[0], signal, refresh);
  else poll(load, POLL_MS, problem, signal);

  async function load() {
    const invalid = jsonProblem(context.value);
    if (invalid) throw new Error(`the context is not valid JSON: ${invalid}`);
    const { flags } = await evaluateFlags(namespace, parseExact(context.value), signal);
    const rows = new Map(flags.map((result) => [result.key, { result }]));
    for (const prefix of prefixes) {
      for await (const key of client.list(namespace, { prefix, values: true, signal })) {
        const flag = jsonProblem(key.value ?? "") ? null : parseExact(key.value);
        Object.assign(rows.get(key.name) ?? {}, key, { flag });
      }
    }
    const columns = {
      Flag: ({ name }) => el("span.mono", {}, shown(name)),
      On: switchOf,
      "Roll-out": percentageOf,
      Result: ({ result }) => resultOf(result),
      "": may.write && (({ name }) => rowButton("Edit", name, act(() => edit(name)))),
    };
    const listed = [...rows.values()].filter((row) => row.name);
    const hint = "A flag is a JSON value such as `false`, or a definition in flagd's format.";
    patch(list, listed.length ? table("Flags", listed, columns) : empty("No flags yet", hint));
  }

  async function edit(key) {
    await editKey({ id: namespace }, { key, present: await client.get(namespace, key) });
  }

  async function save({ name, version }, flag) {
    const present = await client.get(namespace, name);
    if (present?.version !== version) {
      throw new Error("the flag has changed meanwhile. Nothing was written");
    }
    const options = { ...keptOf(present), ifVersion: version };
    await client.put(namespace, name, JSON.stringify(flag), options);
  }

  function switchOf(row) {
    const { name, flag } = row;
    if (typeof flag !== "boolean" && !flag?.variants) return null;
    const isOn = flag === true || flag.state === "ENABLED";
    const other = flag.variants ? { ...flag, state: isOn ? "DISABLED" : "ENABLED" } : !flag;
    const state = { role: "switch", "aria-checked": String(isOn), "aria-label": name };
    const onclick = act(() => save(row, other));
    return el("button.switch", { type: "button", ...state, disabled: !may.write, onclick });
  }

  function percentageOf(row) {
    const flag = typeof row.flag === "boolean" ? asRollOut(row.flag) : row.flag;
    const shares = sharesOf(flag?.targeting);
    if (!shares) return flag?.targeting && "by its rule";
    const [[variant, weight], [other, rest]] = shares;
    const percent = Math.round((10_000 * weight) / (weight + rest || 1)) / 100;
    const text = `${percent} % ${variant}`;
    function change() {
      const box = input({ type: "number", min: 0, max: 100, step: 0.01, required: true });
      box.value = percent;
      return ask({
        title: ["Roll out ", el("span.mono", {}, shown(row.name))],
        body: field(`Percentage that gets ${variant}`, box, `The other users get ${other}.`),
        action: "Save",
        submit() {
          const scale = Number.isInteger(box.valueAsNumber) ? 1 : 100; // weights are whole numbers
          shares[0][1] = Math.round(box.valueAsNumber * scale);
          shares[1][1] = 100 * scale - shares[0][1];
          return save(row, flag);
        },
      });
    }
    return may.write ? rowButton(text, `for ${row.name}`, act(change)) : text;
  }
}

function asRollOut(isOn) {
  return {
    state: "ENABLED",
    variants: { on: true, off: false },
    defaultVariant: "off",
    targeting: { fractional: [["on", isOn ? 100 : 0], ["off", isOn ? 0 : 100]] },
  };
}

// Return the two shares of the split that a rule ends with, or null.
function sharesOf(rule) {
  if (Array.isArray(rule?.if)) return sharesOf(rule.if.at(-1));
  const shares = rule?.fractional?.filter?.(Array.isArray) ?? [];
  const isPlain = ([name, weight]) => typeof name === "string" && typeof weight === "number";
  return shares.length === 2 && shares.every(isPlain) ? shares : null;
}

function resultOf({ value, reason, errorDetails }) {
  if (errorDetails) return [badge("error", "bad"), " ", errorDetails];
  const text = value === undefined ? "the default in your code" : JSON.stringify(value);
  return [clamped(text), el("span.note", {}, reason.toLowerCase().replace("_", " "))];
}
