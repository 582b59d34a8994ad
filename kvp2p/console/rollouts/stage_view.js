// One stage of a rollout: its phase, the progress of its bake, and which machine runs what.

import { el } from "../dom.js";
import { count, dateTime, number, shown } from "../format.js";
import { badge, clamped, note } from "../widgets.js";
import { timeOf } from "./records.js";

const NAMES_SHOWN_MAX = 5;
const PHASE_KINDS = { writing: "accent", baking: "accent", passed: "good", undoing: "warn" };
// The states of a machine, the most urgent first.
const STATE_KINDS = { refused: "bad", silent: "bad", waiting: "warn", ended: "", running: "good" };
const FILES = {
  last_good: "the last good files",
  unknown: "unconfirmed files",
  old: "the old files",
  new: "the new files",
};

export function someOf(names) {
  const rest = names.length - NAMES_SHOWN_MAX;
  const first = names.slice(0, NAMES_SHOWN_MAX).map(shown).join(", ");
  return rest > 0 ? `${first}, and ${number(rest)} more` : first;
}

export function stageView(stage, place, { rollout, nowMs, filter, firstRows }) {
  const { record, machines, ignored, closedEdges } = stage;
  const title = shown(stage.title);
  const phase = record && phaseOf(record);
  const isMoving = ["running", "undoing"].includes(rollout.state);
  const line = (text) => el("p.note", {}, text);
  return el(
    "section.panel.content.stage",
    { "aria-label": `Stage ${place}` },
    el(
      "div.actions",
      {},
      el("h2", {}, el("span.note", {}, `${place}. `), title),
      phase && badge(phase, (isMoving || phase === "passed") && PHASE_KINDS[phase]),
    ),
    el(
      "div.lines",
      {},
      !record && line(stage.problem ?? "It has no record of this rollout."),
      phase === "baking" && !stage.endedMs && bakeView(record, rollout.state, nowMs),
      ["writing", "undoing"].includes(phase) && note("It is half written, so `sync` waits."),
      record && !record.reports && note("The rollout has no `--reports`, so no machine is known."),
      machines && el("p", {}, tallyOf(machines)),
      closedEdges?.length > 0 && line(`Edges closed before the change: ${someOf(closedEdges)}.`),
      ignored?.length > 0 && line(`Reports that do not count: ${someOf(ignored)}.`),
    ),
    machines && machinesView(`Machines of ${title}`, machines, filter, firstRows),
  );
}

function phaseOf({ phase, plan }) {
  if (phase === "undone" && !plan) return "untouched";
  return phase === "done" ? "passed" : phase;
}

// Without its command, no bake goes on, whatever the clock says.
function bakeView({ bake, bake_s: seconds }, state, nowMs) {
  if (["stopped", "silent"].includes(state)) {
    return el("p.warning", {}, "The bake is interrupted. It begins again if you continue.");
  }
  if (state === "unknown") return note(`The progress of its bake of ${seconds} s is unknown.`);
  if (!bake) return note("The bake begins when all machines and edges have the change.");
  const total = Math.max(0, Math.round((bake.until_ms - bake.from_ms) / 1_000));
  const elapsed = Math.floor((nowMs - bake.from_ms) / 1_000);
  const value = Math.min(total, Math.max(0, elapsed));
  const texts = [
    [elapsed < -1, `The warm-up ends in ${number(-elapsed)} s.`],
    [elapsed < total, `Baked for ${number(value)} of ${number(total)} s.`],
    [true, "The time of the bake is over. The last checks are running."],
  ];
  const bar = { max: total || 1, value: total ? value : 1, "aria-label": "Progress of the bake" };
  return [el("progress", bar), el("p", {}, texts.find(([holds]) => holds)[1])];
}

function filesText({ files, version }) {
  if (files) return FILES[files];
  const isVersion = /^[0-9a-f]{40}$/.test(version);
  return isVersion ? `the files of ${dateTime(timeOf(version))}` : "no files";
}

function rankOf({ state, files }) {
  return Object.keys(STATE_KINDS).indexOf(state) * 10 + Object.keys(FILES).indexOf(files);
}

function tallyOf(machines) {
  if (machines.length === 0) return "No machine reports on this stage.";
  const sorted = machines.toSorted((a, b) => rankOf(a) - rankOf(b));
  const kindOf = ({ state, files }) =>
    state === "running" && files ? `with ${FILES[files]}` : state;
  const groups = [...Map.groupBy(sorted, kindOf)];
  const total = count(machines.length, "machine");
  if (groups.length === 1) return `${total} ${groups[0][0]}.`;
  return `${total}: ${groups.map(([kind, all]) => `${number(all.length)} ${kind}`).join(", ")}.`;
}

function reasonOf({ state, refusal, waiting }) {
  if (state === "silent") return "its report has expired";
  if (state === "refused") return refusal;
  return waiting || (refusal && `it had refused: ${refusal}`);
}

function machinesView(name, machines, filter, firstRows) {
  const rows = machines.filter((machine) => machine.name.toLowerCase().includes(filter));
  if (rows.length === 0) return machines.length > 0 && note("No machine matches the filter.");
  const columns = {
    Machine: (machine) => clamped(shown(machine.name)),
    State: ({ state }) => badge(state, STATE_KINDS[state]),
    Runs: filesText,
    Edge: rows.some(({ edge }) => edge) && (({ edge }) => clamped(shown(edge ?? "-"))),
    Reason: rows.some(reasonOf) && ((machine) => clamped(shown(reasonOf(machine) ?? "-"))),
  };
  return firstRows(name, rows.sort((a, b) => rankOf(a) - rankOf(b)), columns);
}
