// `kvp2p leader move`, `force`, `rejoin`, `voters`, `acknowledge` and `journal`.

import { ask, inform } from "../dialogs.js";
import { el, fill } from "../dom.js";
import { dateTime, number, shown } from "../format.js";
import { problemArea } from "../problems.js";
import { admin } from "../session.js";
import {
  button, choice, facts, field, group, heading, input, note, select, table, toast,
} from "../widgets.js";

const ACKNOWLEDGE = {
  majority: "when a majority has it on disk. It survives the loss of any minority",
  all: "when all voters have it. While one is missing, writes are refused",
};

// A deposed leader may not know yet that it was deposed. The newest term wins.
export function leaderOf(members) {
  const leaders = members.filter((member) => member.status?.leader);
  return leaders.sort((first, second) => second.status.term - first.status.term)[0];
}

// The successor must be a voter, unless the leader is the only one.
export function mayLead(member, members) {
  const leader = leaderOf(members);
  if (!leader?.status.takes_writes || member === leader || !member.status) return false;
  const { voters, epoch } = leader.status;
  if (member.status.epoch !== epoch) return false;
  return voters.length === 1 || voters.includes(member.node_id);
}

export async function moveLeader({ node_id, name }, members) {
  const at = leaderOf(members).node_id;
  const isMoved = await ask({
    title: `Move the leadership to ${name}?`,
    body: el("p", {}, "No write is lost or refused. Writes wait, usually for less than a second."),
    action: "Move",
    submit: () => admin("POST", "leader/move", { at, body: { node_id } }),
  });
  if (isMoved) toast(`${name} leads.`);
}

export async function forceLeader({ node_id: at, name, losses_if_forced: accepted }) {
  const isForced = await ask({
    title: `Make ${name} the leader, and accept these losses?`,
    body: [
      el("p", {}, `${name} fetches the writes of all reachable members, and starts a new epoch.`),
      el("ul", {}, accepted.map((line) => el("li", {}, line))),
      el("p", {}, "If the missing members can return, start them instead. Then nothing is lost."),
    ],
    action: "Force to lead",
    isDangerous: true,
    async submit() {
      // The dialog may have been open for long, so ask the nodes again.
      const { members } = await admin("GET", "cluster");
      const losses = members.find((report) => report.node_id === at)?.losses_if_forced;
      if (String(losses) !== String(accepted)) {
        throw new Error("the state of the cluster has changed. Cancel, and look again");
      }
      await admin("POST", "leader/force", { at });
    },
  });
  if (isForced) toast(`${name} leads.`);
}

// Return a linked member of another epoch that has a leader, if there is one.
export function peerToRejoin({ status }, members) {
  const peer = status?.other_epochs.find((other) => other.has_leader);
  const name = members.find((member) => member.node_id === peer?.node_id)?.name;
  return peer && { ...peer, name: name ?? peer.node_id.slice(0, 8) };
}

export async function rejoin(member, members) {
  const { node_id: at, name, status } = member;
  const { node_id, name: peer, would_lose_rows: loses } = peerToRejoin(member, members);
  const isChanged = await ask({
    title: `Replace the data of ${name} with that of ${peer}?`,
    body: [
      el("p", {}, `${name} changes to the epoch of ${peer}, and is not ready while it copies.`),
      status.takes_writes && el("p", {}, "Its present epoch takes writes, and may stop doing so."),
      loses && el("p", {}, `It has writes that ${peer} lacks. They move to its journal.`),
    ],
    action: "Rejoin",
    isDangerous: true,
    submit: () => admin("POST", "leader/rejoin", { at, body: { node_id } }),
  });
  if (isChanged) toast(`${name} is in the epoch of ${peer}.`);
}

export function leaderSection(members, settings, refresh) {
  const nameOf = (id) => members.find((member) => member.node_id === id)?.name ?? id.slice(0, 8);
  const { voters, acknowledge, replace_after_s: seconds } = settings;
  return [
    heading(
      2,
      "Leader",
      button("Journal", () => showJournal(members)),
      button("Change settings", () => changeSettings(members, settings).then(refresh)),
    ),
    facts({
      Voters: Array.isArray(voters)
        ? voters.map(nameOf).sort().join(", ")
        : `${voters}, or fewer while the cluster has fewer members. A voter that is gone ` +
          `for ${number(seconds)} s is replaced.`,
      Acknowledge: `${acknowledge}: ${ACKNOWLEDGE[acknowledge] ?? "see the documents"}.`,
    }),
  ];
}

async function changeSettings(members, settings) {
  const named = Array.isArray(settings.voters) ? settings.voters : null;
  const counts = [1, 3, 5, 7, 9].map((count) => [count, `${count}, chosen by the leader`]);
  const wanted = select(
    { name: "count", onchange: () => (nodes.hidden = wanted.value !== "") },
    [...counts, ["", "these members and no others"]],
    named ? "" : settings.voters,
  );
  const box = ({ node_id: value, name }) =>
    choice({ name: "node", value, checked: named?.includes(value) }, name);
  const nodes = group("Nodes", el("div.choices", {}, members.map(box)));
  const radio = ([value, hint]) => {
    const checked = value === settings.acknowledge;
    return choice({ type: "radio", name: "acknowledge", value, checked }, value, hint);
  };
  const seconds = { type: "number", name: "seconds", min: 1, value: settings.replace_after_s };
  nodes.hidden = !named;
  const isChanged = await ask({
    title: "Settings of the leader",
    body: [
      field("Voters", wanted, "They elect the leader and acknowledge writes. Their number is odd."),
      nodes,
      field("Replace after", input(seconds), "Seconds for which a voter may be gone."),
      group("A write is acknowledged", Object.entries(ACKNOWLEDGE).map(radio)),
    ],
    action: "Save",
    async submit(form) {
      const entered = Object.entries({
        voters: Number(form.get("count")) || form.getAll("node"),
        replace_after_s: Number(form.get("seconds")),
        acknowledge: form.get("acknowledge"),
      });
      // Send only the changes, so that those of another operator stay.
      const changes = entered.filter(([name, value]) => String(value) !== String(settings[name]));
      if (changes.length) await admin("PUT", "settings", { body: Object.fromEntries(changes) });
    },
  });
  if (isChanged) toast("Saved.");
}

function showJournal(members) {
  const problem = problemArea();
  const list = el("div");
  const about =
    "Rows that members lost when they changed their epoch. A conflict is a key that the cluster " +
    "may have written since. `kvp2p leader journal` lists all rows, and exports or discards them.";
  const columns = {
    Time: (row) => (row.time_ms === null ? "unknown" : el("time", {}, dateTime(row.time_ms))),
    Namespace: (row) => shown(row.namespace ?? row.namespace_id?.slice(0, 8) ?? "(cluster)"),
    Key: (row) => el("span.mono", {}, shown(row.key ?? "(the namespace)")),
    Write: (row) => (row.deleted ? "delete" : "put"),
    Note: ({ conflict, note: text }) =>
      el("span.breaks", {}, shown([conflict && "conflict", text].filter(Boolean).join("; "))),
  };
  async function firstRows({ node_id: at, name }) {
    const step = await admin("GET", "leader/journal", { at });
    const count = `${name}: ${number(step.rows.length)} of ${number(step.journal_rows)} rows`;
    return el("div", {}, el("p", {}, count), table(`Journal of ${name}`, step.rows, columns));
  }
  Promise.all(members.filter((member) => member.status?.journal_rows).map(firstRows)).then(
    (tables) => fill(list, tables.length ? tables : el("p", {}, "No journal has rows.")),
    problem.show,
  );
  inform("Journal", [note(about), problem.element, list], { isWide: true });
}
