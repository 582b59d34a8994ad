// `kvp2p member`, `join-token` and `cluster`, and the admin commands of `kvp2p leader`.

import { ask, inform } from "../dialogs.js";
import { download, el, fill, patch } from "../dom.js";
import { poll } from "../live.js";
import { problemArea } from "../problems.js";
import { admin, session } from "../session.js";
import { badge, button, heading, note, rowButton, secretField, table, toast } from "../widgets.js";
import { CLUSTER_POLL_MS, roleOf } from "./cluster.js";
import {
  forceLeader, leaderOf, leaderSection, mayLead, moveLeader, peerToRejoin, rejoin,
} from "./leader.js";

export function membersPage(root, signal) {
  const problem = problemArea();
  const list = el("div");
  const leader = el("section");
  const authority = el("section");
  const refresh = poll(load, CLUSTER_POLL_MS, problem, signal);
  fill(
    root,
    heading(1, "Members", button("Add a machine", addMachine, { kind: "primary" })),
    problem.element,
    el("div.stale-after-problem", {}, list, leader, authority),
  );

  async function load() {
    const read = (path) => admin("GET", path, { signal });
    const [{ members }, settings, certificate] = await Promise.all([
      read("cluster"),
      read("settings"),
      read("authority").catch(() => null), // a new cluster has none for some seconds
    ]);
    patch(list, memberTable(members, refresh));
    patch(leader, leaderSection(members, settings, refresh));
    patch(authority, certificate && authoritySection(certificate, members, refresh));
  }
}

function memberTable(members, refresh) {
  const own = members.find((member) => member.node_id === session.node.node_id)?.status;
  const linked =
    own?.members.filter((member) => member.linked).map((member) => member.node_id) ?? [];
  // These machines have used a join token, but their nodes have not started.
  const unseen = [...new Set(members.flatMap((member) => member.status?.unseen_members ?? []))].map(
    (id) => ({ node_id: id, name: "the unknown node", cells: { ROLE: "not started" } }),
  );
  const actions = (member) => {
    const act = (text, run) =>
      rowButton(text, member.name, () => run(member, members).then(refresh));
    const isLeader = member.leader || member === leaderOf(members);
    return [
      mayLead(member, members) && act("Make leader", moveLeader),
      member.losses_if_forced && act("Force to lead", forceLeader),
      peerToRejoin(member, members) && act("Rejoin", rejoin),
      !isLeader && act("Remove", remove),
    ];
  };
  return table("Members", [...members, ...unseen], {
    Node: ({ name }) => el("strong", {}, name),
    ID: (member) => el("span.id", { title: member.node_id }, member.node_id.slice(0, 8)),
    Address: (member) => member.data_url ?? "-",
    Role: roleOf,
    Connected: (member) => (linked.includes(member.node_id) ? "yes" : badge("no", "bad")),
    "": actions,
  });
}

async function remove(member, members) {
  // A node cannot remove itself, so ask the leader to do it.
  const isItself = member.node_id === session.node.node_id;
  const at = isItself ? leaderOf(members)?.node_id : null;
  const isRemoved = await ask({
    title: `Remove ${member.name} (${member.node_id.slice(0, 8)}) from the cluster for good?`,
    body: [
      el("p", {}, "The other members forget it, and no longer wait for it."),
      el("p", {}, "Its data directory stays as it is, but cannot join the cluster again."),
      isItself && el("p", {}, "This node serves the console. Go on at another member afterwards."),
    ],
    action: "Remove",
    isDangerous: true,
    submit: () => admin("DELETE", `members/${member.node_id}`, { at }),
  });
  if (isRemoved) toast(`Removed ${member.name}.`);
}

async function addMachine() {
  const created = await ask({
    title: "Add a machine",
    body: el("p", {}, "A join token lets one machine join the cluster, within an hour."),
    action: "Create join token",
    submit: () => admin("POST", "join-tokens"),
  });
  if (!created) return;
  const address = created.join_token.split("/")[0];
  const command = `kvp2p init --dir ./node --join ${created.join_token}`;
  const until = new Date(created.expires_at * 1000).toLocaleTimeString("sv-SE");
  const hint = `It works once, until ${until}. Then start the node: \`kvp2p serve --dir ./node\`.`;
  await inform("Join token", [
    secretField("Run this on the new machine", command, hint),
    /^(127\.|localhost:|\[::1\])/.test(address) &&
      note(
        `Only the machine of this node can use it, because the node advertises ${address}. For ` +
          "other machines, set `host` or `advertise` in kvp2p.toml, and restart the node.",
      ),
  ]);
}

function authoritySection({ certificate, fingerprint }, members, refresh) {
  return [
    heading(
      2,
      "Certificate authority",
      button("Download ca.pem", () => download("ca.pem", [certificate])),
      button("Rotate", () => rotate(members).then(refresh)),
    ),
    note("HTTPS clients of the cluster must trust this certificate. It is not secret."),
    el("p", {}, "Fingerprint ", el("span.id.breaks", {}, fingerprint)),
  ];
}

async function rotate(members) {
  const away = members.filter((member) => !member.status).map((member) => member.name);
  const isRotated = await ask({
    title: "Replace the certificate authority?",
    body: [
      el("p", {}, "Each member renews its certificate within seconds, without downtime."),
      el("p", {}, "If a machine was stolen, first remove its node, or it gets the new authority."),
      away.length > 0 && el("p", {}, `Still members, but without an answer: ${away.join(", ")}.`),
    ],
    action: "Rotate",
    isDangerous: true,
    submit: () => admin("POST", "authority/rotate"),
  });
  if (isRotated) toast("The authority is replaced. Give clients the new ca.pem.");
}
