// `kvp2p edge`: the page of all edges, and that of one site. The node counts, searches and chooses,
// so a page never loads more than some hundred edges.

import { ask } from "../dialogs.js";
import { el, fill, patch } from "../dom.js";
import { count, duration, number } from "../format.js";
import { poll } from "../live.js";
import { problemArea } from "../problems.js";
import { admin } from "../session.js";
import { empty, heading, input, note, rowButton, table, toast, withCode } from "../widgets.js";
import {
  arrivalOf, lagOf, meshPicture, outboxOf, outboxOfEdge, problemsOf, siteLink, stateOf, treePicture,
} from "./mesh.js";

const POLL_MS = 5_000; // an edge reports every 30 s, and when something changes
const LISTED_MAX = 50;
const DRAWN_MAX = 500; // edges of one site
const STATES =
  "Current: its report proves that it shows all writes. Unconfirmed: it has not confirmed the " +
  "last write. Behind: it lacks writes, or has a problem. Silent: no report for 75 s.";
const SHOWN_IF_ANY = ["unconfirmed", "unknown"];

export function edgesPage(root, signal, site) {
  (site ? sitePage : meshPage)(root, signal, site);
}

function meshPage(root, signal) {
  const problem = problemArea();
  const [state, picture, list] = [el("div"), el("div"), el("div")];
  const about = { "aria-label": "Search edges and sites", placeholder: "Search edges and sites" };
  const search = input({ type: "search", ...about, oninput: () => refresh() });
  const found = el("p.note", { role: "status" });
  const refresh = poll(load, POLL_MS, problem, signal);
  fill(
    root,
    heading(1, "Edges", el("div", { role: "search" }, search)),
    problem.element,
    el("div.stale-after-problem.content", {}, state, picture, found, list),
  );

  async function load() {
    const text = search.value.trim();
    const query = new URLSearchParams({ search: text, limit: LISTED_MAX });
    const answer = await admin("GET", `edges?${query}`, { signal });
    const { edges, matches, summary } = answer;
    state.hidden = picture.hidden = text !== "";
    if (summary.edges === 0) {
      patch(state, empty("No edges", "To add some, see the page Sites."));
    } else {
      patch(state, stateSummary(summary));
    }
    patch(picture, summary.edges > 0 && !text && meshPicture(answer));
    patch(found, (summary.edges > 0 || text) && listTitle(edges.length, matches, text));
    patch(list, edges.length > 0 && edgeTable(edges, refresh));
  }
}

function listTitle(shown, matches, text) {
  const all = count(matches, "edge") + (text && ` with “${text}” in the name or the site`);
  return shown < matches ? `${shown} of ${all}. Those that need attention come first.` : `${all}.`;
}

function sitePage(root, signal, site) {
  const problem = problemArea();
  const content = el("div.stale-after-problem.content");
  const refresh = poll(load, POLL_MS, problem, signal);
  const path = [el("a", { href: "#/edges" }, "Edges"), " / ", site];
  fill(root, heading(1, path), problem.element, content);

  async function load() {
    const query = new URLSearchParams({ site, limit: DRAWN_MAX });
    const answer = await admin("GET", `edges?${query}`, { signal });
    const { edges, matches, members, sites, summary } = answer;
    const totals = sites.find((listed) => listed.name === site);
    if (!totals) return patch(content, empty("This site has no edges"));
    patch(
      content,
      stateSummary({ ...totals, unanswered: summary.unanswered }),
      edges.length < matches && note(listTitle(edges.length, matches, "")),
      treePicture(edges, members, (edge) => removeButton(edge, refresh)),
      note(STATES),
    );
  }
}

// The numbers of all edges, or of those of a site.
function stateSummary({ edges, sites, states, copied, unanswered, ...totals }) {
  const { beyond_fork: beyondFork, awaiting_adoption: waiting } = totals;
  const { unknown_key: unknownKey, old_key: oldKey } = totals;
  const remarks = [
    totals.staying_behind > 0 &&
      `Answering, but behind for a minute or more: ${count(totals.staying_behind, "edge")}.`,
    unknownKey > 0 &&
      `An unknown signing key is reported by ${count(unknownKey, "edge")}. A removed member may ` +
        "feed them false data. Stop and remove them, and let them join again.",
    oldKey > 0 &&
      `An old signing key is reported by ${count(oldKey, "edge")}. If that lasts for two ` +
        "minutes, a removed member may feed them: block that machine, and restart these edges.",
    copied > 0 && `Two processes report under the name of ${count(copied, "edge")}.`,
    beyondFork > 0 &&
      `Writes that the cluster lacks are claimed by ${count(beyondFork, "edge")}. After a new ` +
        "epoch, run `kvp2p edge rewind`. Otherwise the claim is false: remove them.",
    waiting > 0 && `Waiting for \`kvp2p edge adopt\`: ${count(waiting, "edge")}.`,
    totals.outbox?.failed > 0 &&
      `Queued writes: ${outboxOf(totals)}. \`kvp2p outbox list\` at an edge shows them.`,
    ...Object.entries(totals.blocked ?? {}).map(
      ([code, blocked]) => `Queues wait at ${count(blocked, "edge")}: \`${code}\`.`,
    ),
    unanswered.length > 0 && `The reports that reach ${unanswered.join(", ")} are missing.`,
  ].filter(Boolean);
  const counts = Object.entries(states)
    .filter(([name, value]) => value > 0 || !SHOWN_IF_ANY.includes(name))
    .map(([name, value]) => stateOf(name, `${number(value)} ${name}`));
  const title = count(edges, "edge") + (sites ? ` in ${count(sites, "site")}` : "");
  return el(
    "section.totals.panel",
    { "aria-label": "State" },
    el("h2", {}, title),
    counts,
    el("span.note", {}, "by their own reports"),
    totals.unknown_outboxes > 0 &&
      note(`The outbox is unknown at ${count(totals.unknown_outboxes, "edge")}.`),
    remarks.map((text) => el("p.warning", {}, withCode(text))),
  );
}

function edgeTable(edges, refresh) {
  return table("Edges", edges, {
    Edge: ({ name }) => el("strong", {}, name),
    Site: ({ site }) => siteLink(site, {}, site),
    State: (edge) => [stateOf(edge.state), problemsOf(edge)],
    Lag: lagOf,
    "Last contact": ({ silent_ms: ms }) => (ms === null ? "-" : `${duration(ms)} ago`),
    Upstream: ({ upstream }) => upstream ?? "-",
    Release: ({ release }) => release || "-",
    Outbox: (edge) => outboxOfEdge(edge) || (edge.outbox ? "-" : "?"),
    "Arrived until": edges.some(arrivalOf) && ((edge) => arrivalOf(edge) || "-"),
    "": (edge) => removeButton(edge, refresh),
  });
}

function removeButton(edge, refresh) {
  const { name } = edge;
  const risks = [
    outboxOf(edge) && `It has reported queued writes: ${outboxOf(edge)}.`,
    edge.is_outbox_unknown && "Its outbox is unknown.",
    edge.may_queue && "It may have queued writes since its last report.",
  ].filter(Boolean);
  const warning =
    `${risks.join(" ")} A removed edge cannot send them. Save them with ` +
    "`kvp2p outbox export --dir DIR` on its machine, and send them with `kvp2p outbox import`.";
  return rowButton("Remove", name, async () => {
    const isRemoved = await ask({
      title: `Remove ${name} from the cluster for good?`,
      body: [
        risks.length > 0 && el("p.warning", {}, withCode(warning)),
        el("p", {}, "It stops serving when it learns of this. Its data stays on its disk."),
        el("p", {}, "If the machine was stolen, also revoke the tokens of its clients."),
      ],
      action: "Remove",
      isDangerous: true,
      submit: () => admin("DELETE", `edges/${name}`),
    });
    if (isRemoved) toast(`Removed ${name}.`);
    refresh();
  });
}
