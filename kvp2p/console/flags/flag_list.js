// The flags of one namespace: their switches, their rules in words, and their results for a trial
// context. A token that may only evaluate sees only the results.

import { ask } from "../dialogs.js";
import { el, fill, patch } from "../dom.js";
import { number, shown } from "../format.js";
import { changesLink } from "../keys/keys.js";
import { keptOf } from "../keys/values.js";
import { poll, refresher, watch } from "../live.js";
import { problemArea } from "../problems.js";
import { allowedPrefixes, evaluateFlags, mayWriteKey, rightsIn, session } from "../session.js";
import { button, clamped, empty, heading, input, note, rowButton } from "../widgets.js";
import { table, toast } from "../widgets.js";
import { draftOf, isSwitchedOn, switched } from "./draft.js";
import { editFlag } from "./editor.js";
import { contextFields, resultView } from "./trial.js";
import { rulesView } from "./words.js";

const POLL_MS = 10_000;
const FLAGS_MAX = 5_000; // a node evaluates no more together
const ROWS_MAX = 200; // guess: more would take the browser noticeable time at each change

export function flagList(root, signal, namespace) {
  const { client } = session;
  const may = rightsIn(namespace);
  const prefixes = allowedPrefixes("");
  const mayWrite = (name) => mayWriteKey(namespace, name);
  let mayRead = may.read;
  let flags = null; // until they are loaded
  let results = new Map();
  const [problem, trialProblem, failure] = [problemArea(), problemArea(), problemArea()];
  const list = el("div.content.flags");
  const refresh = refresher(load, problem, signal);
  const evaluateSoon = refresher(evaluate, trialProblem, signal);
  const trial = contextFields(evaluateSoon);
  const act = (work) => () => work().then(failure.clear, failure.show).then(refresh);
  const [firstWritable] = may.writePrefixes ?? prefixes;
  const create = act(() => editFlag(namespace, { prefix: firstWritable }));
  const filter = input({ type: "search", "aria-label": "Filter", placeholder: "Filter" });
  filter.oninput = draw;
  const title = [el("a", { href: "#/flags" }, "Flags"), " / ", shown(namespace)];
  const add = may.read && may.write && button("New flag", create, { kind: "primary" });
  const trialPanel = el(
    "section.panel.content.trial",
    {},
    el("h2", {}, "Try a context"),
    trial.element,
    trialProblem.element,
  );
  fill(
    root,
    heading(1, title, may.read && changesLink({ title: namespace }), filter, add),
    el("div.content", {}, problem.element, failure.element, el("div.beside", {}, list, trialPanel)),
  );
  // A browser has too few connections to watch each of several prefixes.
  if (mayRead && prefixes.length === 1) watch(namespace, prefixes[0], signal, refresh);
  else poll(load, POLL_MS, problem, signal);
  refresh(); // the list does not wait for the watch

  async function load() {
    try {
      if (mayRead) flags = await listFlags();
    } catch (error) {
      if (error.code !== "forbidden") throw error;
      mayRead = false; // it may read other namespaces, and only evaluate this one
    }
    draw();
    evaluateSoon();
  }

  async function listFlags() {
    const known = new Map(flags?.map((flag) => [flag.name, flag]));
    const listed = [];
    for (const prefix of prefixes) {
      for await (const key of client.list(namespace, { prefix, values: true, signal })) {
        const before = known.get(key.name);
        if (listed.push(before?.version === key.version ? before : key) > FLAGS_MAX) return listed;
      }
    }
    return listed;
  }

  async function evaluate() {
    let answers = [];
    try {
      ({ flags: answers } = await evaluateFlags(namespace, trial.context(), signal));
      if (!mayRead) flags = answers.map(({ key }) => ({ name: key }));
    } finally {
      results = new Map(answers.map((answer) => [answer.key, answer]));
      draw();
    }
  }

  function draw() {
    if (!flags) return;
    const wanted = filter.value.toLowerCase();
    const matching = flags.filter(({ name }) => name.toLowerCase().includes(wanted));
    const rows = matching.slice(0, ROWS_MAX);
    for (const row of rows) row.draft ??= draftOf(row.value ?? "");
    trial.offerAttributesOf(rows.map((row) => row.draft));
    const columns = {
      Flag: ({ name, draft }) => [
        el("span.mono", {}, clamped(shown(name))),
        draft?.description ? el("span.note", {}, clamped(draft.description)) : null,
      ],
      On: mayRead && switchOf,
      Rules: mayRead && (({ draft }) => rulesView(draft)),
      Result: ({ name }) => (results.has(name) ? resultView(results.get(name)) : "-"),
      "": mayRead && buttonsOf,
    };
    const nothing = flags.length > 0 ? "No flag matches the filter" : "No flags yet";
    patch(
      list,
      rows.length > 0 ? table("Flags", rows, columns) : el("div.panel", {}, empty(nothing)),
      matching.length > ROWS_MAX && note(`These are the first ${ROWS_MAX}. Use the filter.`),
      flags.length > FLAGS_MAX && note(`Only ${number(FLAGS_MAX)} flags are loaded. Keys has all.`),
    );
  }

  function switchOf(row) {
    const isOn = row.draft && isSwitchedOn(row.draft);
    if (isOn === null) return null;
    const state = { role: "switch", "aria-checked": String(isOn), "aria-label": row.name };
    const onclick = act(() => toggle(row));
    const disabled = !mayWrite(row.name);
    return el("button.switch", { type: "button", ...state, disabled, onclick });
  }

  function buttonsOf(row) {
    const { name } = row;
    const href = `#/keys/${encodeURIComponent(namespace)}?key=${encodeURIComponent(name)}`;
    return [
      mayWrite(name) && rowButton("Edit", name, act(() => edit(name))),
      el("a", { href, "aria-label": `History of ${name}` }, "History"),
      mayWrite(name) && rowButton("Delete", name, act(() => remove(row))),
    ];
  }

  async function edit(key) {
    await editFlag(namespace, { key, present: await client.get(namespace, key) });
  }

  async function toggle({ name, version, value }) {
    const present = await client.get(namespace, name); // a list rounds large numbers in metadata
    const options = { ...(present && keptOf(present)), ifVersion: version };
    await unlessChanged(name, client.put(namespace, name, switched(value), options));
  }

  async function remove({ name, version, draft }) {
    const isDeleted = await ask({
      title: ["Delete ", el("span.mono", {}, shown(name)), "?"],
      body: [rulesView(draft), note("Programs then use the default in their code.")],
      action: "Delete",
      isDangerous: true,
      submit: () => unlessChanged(name, client.delete(namespace, name, { ifVersion: version })),
    });
    if (isDeleted) toast("Deleted.");
  }
}

async function unlessChanged(name, write) {
  try {
    await write;
  } catch (error) {
    if (error.code !== "precondition_failed") throw error;
    const what = `the flag "${shown(name)}" has changed meanwhile, so nothing was written`;
    throw new Error(`${what}. The list shows it as it is now`);
  }
}
