// `kvp2p site list` and `kvp2p join-token`: the sites with their rights and their state, and the
// join tokens that can still be used.

import { ask, inform } from "../dialogs.js";
import { el, fill, patch } from "../dom.js";
import { count, dateTime, number, shown } from "../format.js";
import { poll } from "../live.js";
import { problemArea } from "../problems.js";
import { admin } from "../session.js";
import {
  clamped, empty, field, heading, input, note, rowButton, secretField, table, toast,
} from "../widgets.js";
import { describe, siteLink, stateOf, urgency, whyBehind, worstState } from "./mesh.js";

const POLL_MS = 10_000;
const LISTED_MAX = 50;

export function sitesPage(root, signal) {
  const problem = problemArea();
  const [list, tokens] = [el("div"), el("section")];
  const about = { "aria-label": "Search sites", placeholder: "Search sites" };
  const search = input({ type: "search", ...about, oninput: draw });
  const found = el("p.note", { role: "status" });
  let loaded = null;
  const refresh = poll(load, POLL_MS, problem, signal);
  fill(
    root,
    heading(1, "Sites", el("div", { role: "search" }, search)),
    problem.element,
    el("div.stale-after-problem.content", {}, found, list),
    tokens,
  );

  async function load() {
    const read = (path) => admin("GET", path, { signal });
    const [{ sites }, edges, { join_tokens: joinTokens }] = await Promise.all(
      ["sites", "edges?limit=0", "join-tokens"].map(read),
    );
    const reports = new Map(edges.sites.map((site) => [site.name, site]));
    const withReport = sites.map((site) => ({ ...site, report: reports.get(site.name) }));
    const rank = ({ report }) => (report ? urgency(report) : 0);
    loaded = { sites: withReport.sort((first, second) => rank(second) - rank(first)), joinTokens };
    draw();
  }

  function draw() {
    if (!loaded) return;
    const text = search.value.trim().toLowerCase();
    const isChosen = (name) => (name ?? "").toLowerCase().includes(text);
    const sites = loaded.sites.filter(({ name }) => isChosen(name));
    const joinTokens = loaded.joinTokens.filter(({ site }) => isChosen(site));
    const none = empty("No sites", "To create one, see `kvp2p site grant --help`.");
    patch(found, loaded.sites.length > 0 && counted(sites, "site", "Those behind come first."));
    patch(list, loaded.sites.length === 0 ? none : sites.length > 0 && siteTable(sites, refresh));
    patch(
      tokens,
      heading(2, "Join tokens"),
      el(
        "div.content",
        {},
        note(counted(joinTokens, "usable join token", "The first ones expire first.")),
        joinTokens.length > 0 && tokenTable(joinTokens, refresh),
      ),
    );
  }
}

function counted(items, noun, order) {
  const all = count(items.length, noun);
  return items.length > LISTED_MAX ? `${LISTED_MAX} of ${all}. ${order}` : `${all}.`;
}

function siteTable(sites, refresh) {
  const patterns = (right) => (site) => clamped(site[right]?.map(shown).join(", ") || "-");
  const state = ({ report }) =>
    report ? [stateOf(worstState(report), describe(report)), whyBehind(report)] : "none";
  return table("Sites", sites.slice(0, LISTED_MAX), {
    Site: ({ name }) => siteLink(name, {}, el("strong", {}, name)),
    Edges: state,
    Read: patterns("read"),
    Write: patterns("write"),
    "Write only": patterns("write_only"),
    Queue: patterns("queue"),
    "": ({ name }) => rowButton("Add edges", `to ${name}`, () => addEdges(name).then(refresh)),
  });
}

function tokenTable(joinTokens, refresh) {
  const members = (token) => (token.no_vote ? "members without a vote" : "members");
  return table("Join tokens", joinTokens.slice(0, LISTED_MAX), {
    Id: ({ id }) => el("span.id", {}, id),
    Admits: (token) => (token.site === null ? members(token) : `edges to ${token.site}`),
    Used: ({ used, uses }) => `${number(used)} of ${number(uses)}`,
    Expires: ({ expires_at: seconds }) => dateTime(seconds * 1000),
    "": ({ id }) => rowButton("Revoke", id, () => revoke(id).then(refresh)),
  });
}

async function addEdges(site) {
  const amount = (name) => input({ type: "number", name, min: 1, value: 1, required: true });
  const created = await ask({
    title: `Add edges to ${site}`,
    body: [
      el("p", {}, "Each machine that joins with the token gets the rights of this site."),
      field("Machines", amount("uses")),
      field("Hours until it expires", amount("hours")),
    ],
    action: "Create join token",
    submit: (form) => {
      const body = { site, uses: Number(form.get("uses")), expires_in: form.get("hours") * 3_600 };
      return admin("POST", "join-tokens", { body });
    },
  });
  if (!created) return;
  const command = `kvp2p init --dir ./edge --join ${created.join_token}`;
  const hint = "It cannot be shown again. Then start the edge: `kvp2p serve --dir ./edge`.";
  await inform("Join token", secretField("Run this on each new machine", command, hint));
}

async function revoke(id) {
  const isRevoked = await ask({
    title: `Revoke the join token ${id}?`,
    body: el("p", {}, "It admits no further machine. Those that have joined with it stay."),
    action: "Revoke",
    isDangerous: true,
    submit: () => admin("DELETE", `join-tokens/${id}`),
  });
  if (isRevoked) toast("Revoked.");
}
