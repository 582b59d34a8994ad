// Puts the records of some stages together: the state of their rollout, and what a person can do.
//
// Keeps true
// * A rollout is `running` only with a fresh heartbeat of its command.
// * If the records disagree, there is no command, as in tools/rollout/takeover.py.
// * A command has only titles, ids and numbers. A shell takes each of them as one plain word.

import { shown } from "../format.js";
import { readHeartbeat, sharedPart } from "./records.js";

const SILENT_AFTER_MS = 30_000; // as in heartbeat.py
const TIMEOUT_S_DEFAULT = 60;

// The words for each state, and the kind of their badge.
export const STATES = {
  running: ["running", "accent"],
  undoing: ["undoing", "warn"],
  stopped: ["stopped", "bad"],
  silent: ["silent", "bad"],
  unknown: ["unknown", "warn"],
  complete: ["complete", "good"],
  undone: ["undone", "warn"],
  unchanged: ["changed nothing"],
  ended: ["ended"],
};

// Return the unix milliseconds of the node, to about a second. The browser's clock may be wrong.
export async function nodeTime(signal) {
  const url = new URL("../../healthz", import.meta.url);
  const options = { signal: AbortSignal.any([signal, AbortSignal.timeout(15_000)]) };
  const response = await fetch(url, options).catch(() => null); // the next request says why
  return Date.parse(response?.headers.get("Date")) || Date.now();
}

// Return the rollout of the stage `first`. `known` has what `readStage` has returned, by id.
// A stage has a `record` only if that belongs to this rollout.
export async function rolloutOf(first, known, { nowMs, signal }) {
  const { record } = first;
  const hidden = "It is deleted, or this token may not read it.";
  const found = [...new Set([...record.stages, first.id])].map(
    (id) => known.get(id) ?? { id, title: id, problem: hidden },
  );
  const isOwn = (stage) => stage.record?.rollout === record.rollout;
  const held = found.filter((stage) => stage.record && !stage.endedMs);
  const stages = found.map((stage) => (isOwn(stage) ? stage : { ...stage, record: null }));
  const own = stages.filter(isOwn);
  const rollout = { record, stages, phases: new Set(own.map((stage) => stage.record.phase)) };
  if (!held.some(isOwn)) {
    const endedMs = Math.max(...own.map((stage) => stage.endedMs));
    return { ...rollout, state: outcomeOf(rollout.phases, own), endedMs };
  }
  const heartbeat = await readHeartbeat(held.find(isOwn), signal);
  const isUndoing = rollout.phases.has("undoing") || rollout.phases.has("undone");
  const state = stateOf(heartbeat, isUndoing, nowMs);
  return { ...rollout, state, heartbeat, isUndoing, disagreement: disagreementOf(held) };
}

function outcomeOf(phases, stages) {
  if (phases.has("done")) return "complete";
  if (stages.every(({ record }) => !record.plan)) {
    return stages.length === stages[0].record.stages.length ? "unchanged" : "ended";
  }
  return phases.size === 1 && phases.has("undone") ? "undone" : "ended";
}

function stateOf(heartbeat, isUndoing, nowMs) {
  if (!heartbeat) return "unknown";
  if (!heartbeat.isRunning) return "stopped";
  if (nowMs - heartbeat.timeMs > SILENT_AFTER_MS) return "silent";
  return isUndoing ? "undoing" : "running";
}

function disagreementOf(held) {
  for (const stage of held) {
    const { record } = stage;
    const title = shown(stage.title);
    if (!record.stages.includes(stage.id)) return `the record of ${title} does not name that stage`;
    if (sharedPart(record) !== sharedPart(held[0].record)) {
      return `${shown(held[0].title)} and ${title} have different records`;
    }
    const othersHavePassed = held.every((each) => each === stage || each.record.phase === "passed");
    if (record.phase === "done" && !(othersHavePassed && stage.id === record.stages[0])) {
      return `the record of ${title} says that all stages have passed, but they have not`;
    }
  }
  return null;
}

// Return the commands that continue and undo an unfinished rollout.
// A command is null if `kvp2p rollout` would refuse it.
// `namespaces` are those that the token can read, by id.
export function commandsOf({ record, stages, phases, isUndoing, disagreement }, namespaces) {
  if (disagreement) return { toContinue: null, toUndo: null };
  const wordOf = (id) => shellWord(namespaces.get(id)?.title) ?? id;
  const named = record.stages.flatMap((id) => ["--stage", wordOf(id)]);
  const timeout = stages.find((stage) => stage.record).record.rules.timeout_s ?? TIMEOUT_S_DEFAULT;
  const options = [
    record.reports && ["--reports", wordOf(record.reports)],
    ["--bake", `${record.bake_s}s`],
    record.has_check && ["--check", "COMMAND"],
    timeout !== TIMEOUT_S_DEFAULT && ["--timeout", timeout],
  ].filter(Boolean);
  const line = (...words) => ["kvp2p", "rollout", ...words.flat(2)].join(" ");
  return {
    toContinue: isUndoing ? null : line("DIRECTORY", named, options, "--continue"),
    toUndo: phases.has("done") ? null : line("--undo", named),
  };
}

// Return null for a title that some shell or terminal might misread. Its id then takes its place.
function shellWord(title = "") {
  if (/^\w[\w.-]*$/.test(title)) return title;
  const isQuotable = /^[!-~]+( [!-~]+)*$/.test(title) && !/^-|['\\!]/.test(title);
  return isQuotable ? `'${title}'` : null;
}
