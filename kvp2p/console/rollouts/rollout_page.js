// The last rollout of one stage, at #/rollouts/STAGE: its state, its commands, its refusals, and
// all its stages. The page only reads.

import { el, fill, patch } from "../dom.js";
import { count, dateTime, duration, number, shown } from "../format.js";
import { pacedPoll } from "../live.js";
import { problemArea } from "../problems.js";
import { admin, session } from "../session.js";
import {
  badge, button, clamped, empty, heading, input, note, table, toast, withCode,
} from "../widgets.js";
import { REPORTS_MAX, machinesOf, readReports, readSites, scopeOf } from "./machines.js";
import { readFirstVersion, readRollCall, readStage } from "./records.js";
import { STATES, commandsOf, nodeTime, rolloutOf } from "./rollout_state.js";
import { someOf, stageView } from "./stage_view.js";

const POLL_MS = 1_000;
const FIRST_ROWS = 8;
const DISAGREE =
  "A writer may have changed `.kvp2p/rollout` in a stage. `kvp2p rollout --status` says how to " +
  "free it.";

export function rolloutPage(root, signal, title) {
  const problem = problemArea();
  const words = { "aria-label": "Filter machines", placeholder: "Filter machines" };
  const filter = input({ type: "search", ...words, hidden: true, oninput: draw });
  const content = el("div.content.rollout.stale-after-problem", {}, note("Loading …"));
  const path = [el("a", { href: "#/rollouts" }, "Rollouts"), " / ", shown(title)];
  const rowsOf = new Map(); // by the name of a table: how many rows the person wants
  const kept = new Map(); // what does not change during a rollout
  let loaded = null;
  fill(root, heading(1, path, filter), problem.element, content);
  pacedPoll(load, POLL_MS, problem, signal);

  async function load() {
    loaded = await readRollout(title, kept, signal);
    draw();
  }

  // Return the first rows of a table, and a button for more.
  function firstRows(name, rows, columns) {
    const wanted = rowsOf.get(name) ?? FIRST_ROWS;
    const more = () => {
      rowsOf.set(name, wanted * 4);
      draw();
    };
    const text = `Show more of the ${number(rows.length)}`;
    return [
      rows.length > 0 && table(name, rows.slice(0, wanted), columns),
      rows.length > wanted && button(text, more, { label: `${text}: ${name}` }),
    ];
  }

  function draw() {
    const { rollout, namespaces, nowMs, absence } = loaded;
    filter.hidden = !rollout?.record.reports;
    if (!rollout) return patch(content, empty("No recent rollout", absence));
    const options = { rollout, nowMs, filter: filter.value.toLowerCase(), firstRows };
    // Each part has its own element, so that a new refusal does not move the focus.
    patch(
      content,
      el("div.panel.content", {}, summaryOf(rollout, nowMs), commandsView(rollout, namespaces)),
      el("div.content", {}, refusalsView(rollout.stages, firstRows)),
      rollout.stages.map((stage, index) => stageView(stage, index + 1, options)),
    );
  }
}

async function readRollout(title, kept, signal) {
  const nowMs = await nodeTime(signal);
  const listed = (await admin("GET", "self", { signal })).namespaces;
  const namespaces = new Map(listed.map((namespace) => [namespace.id, namespace]));
  const named = listed.find((namespace) => namespace.title === title);
  if (!named) return { absence: "This token sees no namespace with this title." };
  const first = await readStage(named, signal);
  if (!first.record) return { absence: first.problem };
  const known = new Map([[first.id, first]]);
  for (const id of first.record.stages) {
    if (id !== first.id && namespaces.has(id)) {
      known.set(id, await readStage(namespaces.get(id), signal));
    }
  }
  const rollout = await rolloutOf(first, known, { nowMs, signal });
  if (rollout.record.reports) {
    await addMachines(rollout, kept, signal).catch((error) => {
      if (!error.status || error.retryable || error.code === "unauthorized") throw error;
      rollout.problem = `The reports cannot be read: ${error.message}.`;
    });
  }
  return { rollout, namespaces, nowMs };
}

async function addMachines(rollout, kept, signal) {
  const { reports, isCut } = await readReports(rollout.record.reports, signal);
  const sitesOfReports = await readSites(rollout.record.reports, signal);
  const hasRefusals = reports.values().some(({ lastRefusal }) => lastRefusal);
  const once = async (stage, read) => {
    const [name, state] = [stage.id + read.name, stage.record.rollout + stage.record.plan];
    const isKept = kept.get(name)?.state === state;
    if (!isKept) kept.set(name, { state, value: await read(stage, signal) });
    return kept.get(name).value;
  };
  for (const stage of rollout.stages.filter(({ record }) => record)) {
    const rollCall = stage.endedMs ? null : await once(stage, readRollCall);
    const found = machinesOf(stage, reports, {
      counts: scopeOf(stage.record, await readSites(stage.id, signal), sitesOfReports),
      expected: isCut ? [] : (rollCall?.machines ?? []), // an unread report is no silence
      firstVersion: hasRefusals ? await once(stage, readFirstVersion) : stage.version,
    });
    Object.assign(stage, found, { closedEdges: rollCall?.closedEdges });
  }
  if (isCut) {
    const limit = `${count(REPORTS_MAX, "report")} or 64 MiB`;
    rollout.problem = `Machines may be missing, because the page reads only ${limit}.`;
  }
}

function summaryOf(rollout, nowMs) {
  const { state, record, heartbeat, endedMs, disagreement, problem } = rollout;
  const ago = (ms) => `${duration(Math.max(2_000, nowMs - ms))} ago`;
  const byHand = "Nothing goes on by itself.";
  const sentence = {
    running: () => "Its command is running.",
    undoing: () => "Its command is bringing the old keys back.",
    stopped: () => `Its command stopped ${ago(heartbeat.timeMs)}. ${byHand}`,
    silent: () =>
      `The last sign of life from its command was ${ago(heartbeat.timeMs)}. It was killed, or ` +
      `cannot reach the cluster. ${byHand}`,
    unknown: () => "It is unknown whether its command still runs.",
    complete: () => "All stages have passed.",
    undone: () => "The stages have got their old keys back. The output of its command says why.",
    unchanged: () => "It has ended before it changed a stage.",
    ended: () => "The records that this token can read do not say how it has ended.",
  }[state]();
  const end = endedMs ? `, and ended ${dateTime(endedMs)}` : "";
  const lagMs = session.client.lagSeconds * 1_000;
  return el(
    "div.lines",
    {},
    el("p", {}, badge(...STATES[state]), " ", el("strong", {}, sentence)),
    note(`It began ${dateTime(record.started_ms)}${end}.`),
    disagreement &&
      el("p.warning", {}, `The stages disagree: ${disagreement}. `, withCode(DISAGREE)),
    problem && el("p.warning", {}, problem),
    lagMs > 0 && el("p.warning", {}, `This node may lack the last ${duration(lagMs)} of writes.`),
  );
}

function commandsView(rollout, namespaces) {
  if (rollout.endedMs) {
    return rollout.state === "complete" && note("To take it back, roll out the earlier files.");
  }
  const { toContinue, toUndo } = commandsOf(rollout, namespaces);
  const what = rollout.record.has_check ? "DIRECTORY and COMMAND" : "DIRECTORY";
  const when = ["stopped", "silent"].includes(rollout.state) ? "" : "if its command ends, ";
  return [
    toContinue && commandView("Continue", `${when}with the same ${what}`, toContinue),
    toUndo && commandView("Undo", rollout.isUndoing ? `${when}to complete the undo` : "", toUndo),
  ];
}

function commandView(action, hint, command) {
  const copy = async ({ currentTarget }) => {
    getSelection().selectAllChildren(currentTarget.previousSibling);
    // The clipboard is missing on plain HTTP, and the person may refuse it.
    const isCopied = await navigator.clipboard?.writeText(command).then(() => true, () => false);
    toast(isCopied ? "Copied." : "Press Ctrl+C to copy the command.");
  };
  // A line may break only between words. So no option looks like two.
  const words = command.split(/( )/).map((word) => (word === " " ? word : el("span", {}, word)));
  return el(
    "div.field",
    { role: "group", "aria-label": action },
    el("p", {}, el("strong", {}, action), hint && el("span.note", {}, ` ${hint}`)),
    el(
      "div.joined.command",
      {},
      el("pre.value", {}, words),
      button("Copy", copy, { label: `Copy the command to ${action.toLowerCase()}` }),
    ),
  );
}

// Machines of one stage with the same message share a row.
function refusalsView(stages, firstRows) {
  const rows = stages.flatMap(({ title, machines = [] }) => {
    const groups = Map.groupBy(machines.filter((each) => each.refusal), (each) => each.refusal);
    const named = [...groups].map(([message, group]) => ({ title, message, group }));
    return named.sort((a, b) => b.group.length - a.group.length);
  });
  if (rows.length === 0) return null;
  const total = rows.reduce((sum, { group }) => sum + group.length, 0);
  const columns = {
    Machines: ({ group }) => clamped(someOf(group.map(({ name }) => name))),
    Stage: ({ title }) => clamped(shown(title)),
    // `sync` has escaped the message already, unless the report is forged.
    Message: ({ message }) =>
      el("pre.message", {}, message.split(/\\n|\n/).map(shown).join("\n")),
  };
  return el(
    "section.content.refusals",
    {},
    heading(2, count(total, "refusal")),
    firstRows("Refusals", rows, columns),
  );
}
