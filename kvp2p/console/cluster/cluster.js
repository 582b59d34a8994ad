// `kvp2p status`, live, and the plots. The node writes the sentences and the cells of the table.

import { el, fill, patch } from "../dom.js";
import { dateTime, number, size } from "../format.js";
import { poll } from "../live.js";
import { problemArea } from "../problems.js";
import { admin } from "../session.js";
import { badge, heading, note, table, withCode } from "../widgets.js";
import { bucketSection } from "./bucket.js";
import { trafficSection } from "./traffic.js";

export const CLUSTER_POLL_MS = 2_000;
const STATES = {
  well: ["good", "All members are ready and accept writes"],
  not_well: ["warn", "Writes are possible, but a member has a problem"],
  read_only: ["bad", "No node accepts writes"],
  unknown: ["bad", "No answer, so the state is unknown"],
};
const LEGEND =
  "Lag: how far a node is behind the leader. Skew: the leader's clock minus the node's. Keys: " +
  "expired keys count until they are purged. Data hash: the same on nodes that have the same data.";

export function clusterPage(root, signal) {
  const problem = problemArea();
  const summary = el("section", { "aria-label": "State" });
  const nodes = el("div.stale-after-problem");
  const bucket = el("section.stale-after-problem");
  const traffic = trafficSection(signal);
  let seenAt = null;
  fill(root, heading(1, "Cluster"), problem.element, summary, nodes, bucket, traffic.element);
  poll(load, CLUSTER_POLL_MS, problem, signal);

  async function load() {
    const cluster = await admin("GET", "cluster", { signal }).catch((error) => {
      const remarks = seenAt ? [{ text: `The table is from ${dateTime(seenAt)}.` }] : [];
      patch(summary, summaryOf({ state: "unknown", remarks }));
      throw error;
    });
    seenAt = Date.now();
    patch(summary, summaryOf(cluster));
    patch(nodes, nodeTable(cluster.members), note(LEGEND));
    patch(bucket, bucketSection(cluster.members));
    traffic.setMembers(cluster.members);
  }
}

function summaryOf({ state, remarks }) {
  const problems = remarks.filter((remark) => remark.is_problem);
  const others = remarks.filter((remark) => !remark.is_problem);
  const [kind, words] = STATES[state] ?? ["warn", `The state is ${state}`];
  const needsLook = state === "well" && problems.length > 0;
  const label = (remark) => (remark.is_fault ? "Fault: " : remark.is_problem ? "Warning: " : "");
  const item = (remark) => el("li", {}, withCode(label(remark) + remark.text));
  return el(
    `div.summary.${needsLook ? "warn" : kind}`,
    {},
    el("h2", { "aria-live": "polite" }, words, needsLook && ", but something needs attention"),
    problems.length > 0 && el("ul", { "aria-label": "Needs attention" }, problems.map(item)),
    others.length > 0 && el("ul.note", { "aria-label": "Remarks" }, others.map(item)),
  );
}

export function roleOf({ cells }) {
  return cells.ROLE === "leader" ? badge("leader", "accent") : cells.ROLE;
}

function nodeTable(members) {
  const ofStatus = (cell) => (member) => (member.status ? cell(member.status) : "-");
  const links = ({ cells, lacks_needed_link: isFault }) =>
    isFault ? badge(cells.LINKS, "warn") : cells.LINKS;
  const keys = ({ namespaces }) => number(namespaces.reduce((sum, space) => sum + space.keys, 0));
  const disk = (status) => {
    const free = `${size(status.disk_free_bytes)} free`;
    return [size(status.store_bytes), " ", status.disk_full ? badge("full", "bad") : dim(free)];
  };
  return table("Nodes", members, {
    Node: ({ name, cells }) => [el("strong", {}, name), " ", el("span.id", {}, cells.ID)],
    Role: roleOf,
    Ready: ({ cells }) => (cells.READY === "yes" ? "yes" : badge(cells.READY, "bad")),
    Links: links,
    Lag: ({ cells }) => cells.LAG,
    Skew: ({ cells }) => cells.SKEW,
    Keys: ofStatus(keys),
    Disk: ofStatus(disk),
    Release: ofStatus((status) => status.release),
    "Data hash": ({ cells }) => el("span.id", {}, cells.HASH),
  });
}

function dim(text) {
  return el("span.note", {}, text);
}
