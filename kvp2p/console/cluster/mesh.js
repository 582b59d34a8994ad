// The pictures of the mesh: the members with their sites, and the tree of one site. They are nested
// lists whose lines are drawn by CSS, so they also work on a phone and with a screen reader.

import { el } from "../dom.js";
import { count, dateTime, duration, number, sentence } from "../format.js";
import { withCode } from "../widgets.js";

const NAMED_MAX = 6; // the further sites of a member are dots
const WORST_FIRST = ["behind", "silent", "unknown", "unconfirmed"];
const NUMERIC = { numeric: true }; // till-2 comes before till-10

export function stateOf(state, text = state) {
  return el(`span.state.${state}`, {}, text);
}

export function lagOf({ lag_ms: ms }) {
  return ms === null ? "?" : duration(ms);
}

// The queued writes in the last report of an edge, or of all edges. Without any, this is "".
export function outboxOf({ outbox }) {
  return [
    outbox?.waiting > 0 && `${number(outbox.waiting)} waiting for ${duration(outbox.age_ms)}`,
    outbox?.failed > 0 && `${number(outbox.failed)} failed`,
  ].filter(Boolean).join(", ");
}

// The same for one edge. An outbox that the members cannot know never looks empty.
export function outboxOfEdge(edge) {
  const writes = outboxOf(edge);
  return edge.is_outbox_unknown ? `unknown${writes && `; was ${writes}`}` : writes;
}

// All writes that the edge has queued before this time are applied or have failed.
export function arrivalOf({ arrived_until_ms: ms, may_queue: mayQueue }) {
  if (!mayQueue) return "";
  return ms === null ? "?" : dateTime(ms);
}

export function siteLink(site, attributes, ...content) {
  return el("a", { href: `#/edges/${site}`, ...attributes }, content);
}

// A site is drawn below each member that feeds it.
export function meshPicture({ members, sites, summary }) {
  const columns = members.map((name) => {
    const own = sites.filter((site) => site.upstreams.includes(name));
    const isAway = summary.unanswered.includes(name);
    const text = isAway ? "no answer" : count(own.length, "site");
    return branch(hub(name, text, isAway && "away"), siteItems(own));
  });
  const loose = sites.filter((site) => site.upstreams.length === 0);
  if (loose.length > 0) {
    const text = count(loose.length, "site");
    columns.push(branch(hub("No link to a member", text, "loose"), siteItems(loose), true));
  }
  return el("section.mesh.panel", { "aria-label": "Members and their sites" }, columns);
}

function hub(name, text, kind) {
  const label = [el("strong", {}, name), " ", el("span", {}, text)];
  return el("div.hub-row", {}, el(kind ? `h3.hub.${kind}` : "h3.hub", {}, label));
}

function branch(head, items, isLoose) {
  const list = items.length > 0 && el("ul.branches", {}, items);
  return el(isLoose ? "div.branch.loose" : "div.branch", {}, head, list);
}

export function worstState({ states }) {
  // A state of a later release must not look current.
  const isCurrent = Object.entries(states).every(([state, count]) => state === "current" || !count);
  return WORST_FIRST.find((state) => states[state] > 0) ?? (isCurrent ? "current" : "unknown");
}

// The greater it is, the sooner a site needs attention.
export function urgency(site) {
  const signs = [site.stays_behind, site.states.behind, site.problems, site.states.current === 0];
  return signs.reduce((sum, sign) => 2 * sum + Boolean(sign), 0);
}

// Why an edge or a site is behind, with the progress of its transfer.
export function whyBehind({ why_behind: why, stays_behind: stays, transfer }) {
  const bar = { "aria-label": "Progress", value: transfer?.done, max: transfer?.total };
  return [
    why && el(stays ? "p.why.warning" : "p.why.note", {}, withCode(sentence(why))),
    transfer && el("progress", bar),
  ];
}

// The same for an edge, with its other problems.
export function problemsOf(edge) {
  const warning = (text) => el("p.why.warning", {}, withCode(sentence(text)));
  const isProblem = edge.problems.includes(edge.why_behind);
  return [!isProblem && whyBehind(edge), edge.problems.map(warning)];
}

function siteItems(sites) {
  const sorted = sites.toSorted((first, second) => urgency(second) - urgency(first));
  const named = sorted.slice(0, sites.length > NAMED_MAX + 2 ? NAMED_MAX : undefined);
  const others = sites.filter((site) => !named.includes(site));
  const more = [el("span.note", {}, `${number(others.length)} more`), others.map(siteDot)];
  const items = named.map((site) => el("li", {}, siteCard(site)));
  return others.length > 0 ? [...items, el("li", {}, el("div.dots", {}, more))] : items;
}

export function describe(site) {
  const present = Object.entries(site.states).filter(([, value]) => value > 0);
  return present.map(([state, value]) => `${number(value)} ${state}`).join(", ");
}

function siteCard(site) {
  const problems = site.problems > site.states.behind && `; ${count(site.problems, "problem")}`;
  return siteLink(
    site.name,
    { class: "card" },
    stateOf(worstState(site), el("strong", {}, site.name)),
    el("span.lag", {}, ` lag ${lagOf(site)} `),
    el("span.note", {}, describe(site), problems),
    whyBehind(site),
  );
}

// Hundreds of dots would be in the way of the Tab key. The search finds each site, too.
function siteDot(site) {
  const title = `${site.name}: ${describe(site)}; lag ${lagOf(site)}`;
  const attributes = { class: `state ${worstState(site)}`, title, tabindex: -1 };
  return siteLink(site.name, attributes);
}

// Each edge is drawn below its upstream. Reports are of different ages, and an edge may lie. So an
// upstream may be missing, and upstreams may form a circle.
export function treePicture(edges, members, actionsOf) {
  const sorted = edges.toSorted((first, second) =>
    first.name.localeCompare(second.name, "en", NUMERIC),
  );
  const below = Map.groupBy(sorted, (edge) => edge.upstream);
  const left = new Set(sorted);
  const items = (some = []) => some.filter((edge) => left.delete(edge)).map(item);
  const item = (edge) => {
    const children = items(below.get(edge.name));
    const list = children.length > 0 && el("ul.branches", {}, children);
    return el("li", {}, edgeCard(edge, actionsOf(edge)), list);
  };
  const fed = members.map((name) => [name, items(below.get(name))]);
  const trees = fed.filter(([, own]) => own.length > 0);
  const names = new Set(sorted.map((edge) => edge.name));
  const loose = items(sorted.filter((edge) => !names.has(edge.upstream)));
  for (const edge of left) loose.push(...items([edge]));
  return el(
    "section.tree.panel",
    { "aria-label": "Tree of edges" },
    trees.map(([name, own]) => branch(hub(name, "member"), own)),
    loose.length > 0 && branch(hub("No known way to a member", "", "loose"), loose, true),
  );
}

function edgeCard(edge, actions) {
  const contact = edge.silent_ms === null ? "no report" : `seen ${duration(edge.silent_ms)} ago`;
  const facts = [
    contact,
    edge.release,
    outboxOfEdge(edge) && `outbox: ${outboxOfEdge(edge)}`,
    arrivalOf(edge) && `arrived until ${arrivalOf(edge)}`,
  ];
  return el(
    "div.card",
    {},
    stateOf(edge.state, el("strong", {}, edge.name)),
    el(`span.lag.${edge.state}`, {}, ` ${edge.state}, lag ${lagOf(edge)} `),
    el("span.note", {}, facts.filter(Boolean).join(" · ")),
    actions,
    problemsOf(edge),
  );
}
