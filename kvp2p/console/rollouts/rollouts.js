// The list of rollouts: the unfinished ones, and the last one of each stage that the history has.

import { el, fill, patch } from "../dom.js";
import { count, dateTime, shown } from "../format.js";
import { pacedPoll } from "../live.js";
import { problemArea } from "../problems.js";
import { admin } from "../session.js";
import { badge, clamped, empty, heading, note, table } from "../widgets.js";
import { readStage, sharedPart } from "./records.js";
import { rolloutPage } from "./rollout_page.js";
import { STATES, nodeTime, rolloutOf } from "./rollout_state.js";

const POLL_MS = 3_000;
const NAMESPACES_MAX = 2_000; // each takes two requests
const READERS = 4; // a browser opens six connections to a port
const HINT = "`kvp2p rollout` brings a directory to a few machines first, and then to the others.";

export function rolloutsPage(root, signal, title) {
  if (title) return rolloutPage(root, signal, title);
  const problem = problemArea();
  const content = el("div.content.stale-after-problem", {}, note("Loading …"));
  fill(root, heading(1, "Rollouts"), problem.element, content);
  pacedPoll(load, POLL_MS, problem, signal);

  async function load() {
    const nowMs = await nodeTime(signal);
    const { namespaces } = await admin("GET", "self", { signal });
    const possible = namespaces.filter((namespace) => !namespace.has_flags);
    const known = await readStages(possible.slice(0, NAMESPACES_MAX), signal);
    const rows = [];
    for (const first of firstStages(known)) {
      rows.push({ first, ...(await rolloutOf(first, known, { nowMs, signal })) });
    }
    const isEnded = ({ endedMs }) => Boolean(endedMs);
    rows.sort((a, b) => isEnded(a) - isEnded(b) || b.record.started_ms - a.record.started_ms);
    const unread = [...known.values()].filter((stage) => stage.problem && !stage.isInvalid);
    const invalid = [...known.values()].filter((stage) => stage.isInvalid);
    patch(
      content,
      rows.length > 0 ? table("Rollouts", rows, COLUMNS) : empty("No recent rollouts", HINT),
      invalid.map(({ title, problem }) => el("p.warning", {}, `${shown(title)}: ${problem}`)),
      unread.length > 0 &&
        note(`This token cannot read the rollouts of ${count(unread.length, "namespace")}.`),
      possible.length > NAMESPACES_MAX &&
        note(
          `Only ${count(NAMESPACES_MAX, "namespace")} were searched. For another stage, open ` +
            "`#/rollouts/TITLE`.",
        ),
    );
  }
}

const COLUMNS = {
  Stages: ({ first, stages }) => {
    const href = `#/rollouts/${encodeURIComponent(first.title)}`;
    return el("a", { href }, clamped(stages.map(({ title }) => shown(title)).join(" › ")));
  },
  State: ({ state, disagreement }) =>
    disagreement ? badge("records disagree", "bad") : badge(...STATES[state]),
  Step: ({ stages, endedMs }) => {
    const open = stages.findIndex(({ record }) => !["passed", "done"].includes(record?.phase));
    if (endedMs || open < 0) return "-";
    return `stage ${open + 1} of ${stages.length}: ${stages[open].record?.phase ?? "unknown"}`;
  },
  Began: ({ record }) => dateTime(record.started_ms),
  Ended: ({ endedMs }) => (endedMs ? dateTime(endedMs) : "-"),
};

async function readStages(namespaces, signal) {
  const known = new Map(namespaces.map(({ id }) => [id, null]));
  const waiting = namespaces.values();
  const read = async () => {
    for (const namespace of waiting) known.set(namespace.id, await readStage(namespace, signal));
  };
  await Promise.all(Array.from({ length: READERS }, read));
  return known;
}

// Return the earliest stage of each rollout. A forged record gets a row of its own.
function firstStages(known) {
  const stages = [...known.values()].filter(({ record }) => record);
  const place = ({ id, record }) => record.stages.indexOf(id);
  const groups = Map.groupBy(stages, (stage) => sharedPart(stage.record) + (place(stage) < 0));
  return [...groups.values()].map((group) => group.sort((a, b) => place(a) - place(b))[0]);
}
