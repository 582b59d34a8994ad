// `kvp2p leader move`, `force`, `voters`, `acknowledge`, `journal` and `close-log`.

import { ask, inform } from "../dialogs.js";
import { el, fill } from "../dom.js";
import { dateTime, number, shown } from "../format.js";
import { problemArea } from "../problems.js";
import { admin } from "../session.js";
import {
  button, choice, facts, field, group, heading, input, note, select, table, toast,
} from "../widgets.js";

const ACKNOWLEDGE = {
  majority: "when most voters have it on their disks. It survives the loss of any minority",
  leader:
    "when the leader has it on its disk. Faster, but the writes of the last moments may be lost " +
    "with the leader's machine",
  all: "when all voters have it. While one is missing, writes are refused",
};

// A deposed leader may not know yet that it was deposed. The newest term wins.
export function leaderOf(members) {
  const leaders = members.filter((one) => one.status?.leader);
  return leaders.sort((one, other) => other.status.term - one.status.term)[0];
}

// The successor must be a voter, unless the leader is the only one.
export function mayLead(member, members) {
  const leader = leaderOf(members);
  if (!leader?.status.takes_writes || member === leader || !member.status) return false;
  const { voters } = leader.status;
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
      el("ul", {}, accepted.map((line) => el("li", {}, line))),
      el("p", {}, "If the missing nodes can return, start them instead. Then nothing is lost."),
    ],
    action: "Force to lead",
    isDangerous: true,
    async submit() {
      // The dialog may have been open for long, so ask the nodes again.
      const { members } = await admin("GET", "cluster");
      const losses = members.find((one) => one.node_id === at)?.losses_if_forced;
      if (String(losses) !== String(accepted)) {
        throw new Error("the state of the cluster has changed. Cancel, and look again");
      }
      await admin("POST", "leader/force", { at });
    },
  });
  if (isForced) toast(`${name} leads.`);
}

export function leaderSection(members, settings, refresh) {
  const nameOf = (id) => members.find((one) => one.node_id === id)?.name ?? id.slice(0, 8);
  const { voters, acknowledge, replace_after_s: seconds } = settings;
  const leader = leaderOf(members);
  const openLog = ({ issuer }) =>
    button(`Close the log ${issuer}`, () => closeLog(issuer, leader).then(refresh));
  return [
    heading(
      2,
      "Leader",
      leader?.status.purge.open_logs.map(openLog),
      button("Journal", showJournal),
      button("Change settings", () => changeSettings(members, settings).then(refresh)),
    ),
    facts({
      Voters: Array.isArray(voters)
        ? voters.map(nameOf).sort().join(", ")
        : `${voters}, or fewer while the cluster has fewer nodes. A voter that is gone ` +
          `for ${number(seconds)} s is replaced.`,
      Acknowledge: `${acknowledge}: ${ACKNOWLEDGE[acknowledge]}.`,
    }),
  ];
}

async function changeSettings(members, settings) {
  const named = Array.isArray(settings.voters) ? settings.voters : null;
  const counts = [1, 3, 5, 7, 9].map((count) => [count, `${count}, chosen by the leader`]);
  const wanted = select(
    { name: "count", onchange: () => (nodes.hidden = wanted.value !== "") },
    [...counts, ["", "these nodes and no others"]],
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

async function closeLog(issuer, leader) {
  const isClosed = await ask({
    title: `Close the log ${issuer}, and give up writes that only missing nodes have?`,
    body: [
      el("p", {}, "If the missing nodes can return, start them: the log closes by itself."),
      el("p", {}, "You may lose acknowledged writes. This cannot be undone."),
    ],
    action: "Close the log",
    isDangerous: true,
    submit: () => admin("POST", `issuers/${issuer}/close`, { at: leader.node_id }),
  });
  if (isClosed) toast("Closed.");
}

function showJournal() {
  const problem = problemArea();
  const list = el("div");
  const about =
    "The newest writes that a lost leader had stored, but no majority had acknowledged.";
  const result = ({ kept, version_now: now }) =>
    kept ? "kept" : `lost: ${now ? `replaced by ${now}` : "the key was removed"}`;
  const columns = {
    Time: (one) => el("time", {}, dateTime(one.time_ms)),
    Namespace: (one) => shown(one.namespace ?? one.namespace_id.slice(0, 8)),
    Key: (one) => el("span.mono", {}, shown(one.key)),
    Version: (one) => el("span.id.breaks", {}, one.version),
    Result: result,
  };
  admin("GET", "leader/journal").then(({ writes }) => {
    const none = el("p", {}, "No such writes are in the log of this node.");
    fill(list, writes.length ? table("Journal", writes, columns) : none);
  }, problem.show);
  inform("Journal", [note(about), problem.element, list], { isWide: true });
}
