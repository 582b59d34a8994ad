// What the reports of `kvp2p sync` prove about each machine of a stage. These are the rules of
// status.py and report_scope.py in tools/rollout. A test compares the results.
//
// Keeps true: a value can claim anything. Only its key decides whether a report counts.

import { request, session } from "../session.js";
import { isObject, isText, objectIn } from "./records.js";

export const REPORTS_MAX = 20_000; // twice the edges of a cluster
const REPORT_PAGES_MAX = 64; // of 1 MiB each; a rollout reads no more
const MESSAGE_CHARS_MAX = 1_500;
const SITE_OF_KEY = /^([A-Za-z0-9][A-Za-z0-9._-]{0,62})\//;
const WITH_CHANGE = ["baking", "passed", "done"];

const isOptionalText = (value) => value == null || isText(value);
const isMapOf = (value, isItem) => isObject(value) && Object.values(value).every(isItem);

function reportIn(text) {
  const { running, ended, rollouts = {}, refused, waiting, edge, ...rest } = objectIn(text) ?? {};
  const { last_refusal: lastRefusal, process = "" } = rest;
  const versions = ended === undefined ? running : ended;
  const isValid =
    [running, versions].every((part) => isMapOf(part, isOptionalText)) &&
    isMapOf(rollouts, isText) &&
    [refused, waiting, edge].every(isOptionalText) &&
    isText(process) &&
    (lastRefusal === undefined ||
      (isText(lastRefusal?.message) && isMapOf(lastRefusal.rollouts, isText)));
  if (!isValid) return null;
  return { versions, hasEnded: Boolean(ended), rollouts, refused, waiting, edge, lastRefusal };
}

// Return the `reports` by their keys. With `isCut`, there are more. A list lacks large values.
export async function readReports(id, signal) {
  const reports = new Map();
  let cursor = null;
  for (let pages = 0; pages < REPORT_PAGES_MAX && reports.size < REPORTS_MAX; pages++) {
    const page = await session.client.listPage(id, { values: true, cursor, signal });
    for (const { name, value } of page.keys) {
      const report = reportIn(value);
      if (report) reports.set(name, report);
    }
    cursor = page.cursor;
    if (!cursor) break;
  }
  return { reports, isCut: Boolean(cursor) };
}

// Return the sites with a right in a namespace, or null if the node cannot know them.
export async function readSites(id, signal) {
  const options = { secret: session.secret, signal };
  try {
    return (await request("GET", `/sites?namespace=${id}`, options)).sites;
  } catch (error) {
    if (error.code !== "member_required") throw error;
    return null;
  }
}

// Return a function that says whether the report under a key counts for a stage.
export function scopeOf(record, sitesOfStage, sitesOfReports) {
  if (!sitesOfStage || !sitesOfReports) return () => true;
  const holders = new Set(sitesOfStage.filter(({ holds }) => holds).map(({ name }) => name));
  const reporters = new Set(sitesOfReports.map(({ name }) => name));
  const hasPrefixes = sitesOfReports.some((site) => site.write_prefixes.length > 0);
  return (key) => {
    const site = SITE_OF_KEY.exec(key)?.[1];
    const hasSite = site && (hasPrefixes || reporters.has(site));
    return holders.has(site) || !(hasSite || record.rules.requires_sites);
  };
}

// A report names a stage by its id or its title. Return undefined if it does neither.
function entryOf(stage, byNamespace) {
  const name = [stage.id, stage.title].find((name) => Object.hasOwn(byNamespace, name));
  return name && byNamespace[name];
}

// Return the `machines` of a stage, and the keys of the `ignored` reports that name it.
// `expected` have answered before the change. `firstVersion` is that of the record in this rollout.
export function machinesOf(stage, reports, { counts, expected, firstVersion }) {
  const reporting = [...reports].filter(([, each]) => entryOf(stage, each.versions) !== undefined);
  const names = [...new Set([...expected, ...reporting.map(([name]) => name)])].sort();
  const machineOf = (name) => {
    const report = reports.get(name);
    if (!report) return { name, state: "silent", files: "unknown" };
    return {
      name,
      state: stateOf(report),
      files: filesOf(stage, report),
      version: entryOf(stage, report.versions),
      edge: report.edge,
      waiting: report.waiting?.slice(0, MESSAGE_CHARS_MAX),
      refusal: refusalOf(stage, report, firstVersion)?.slice(0, MESSAGE_CHARS_MAX),
    };
  };
  return {
    machines: names.filter(counts).map(machineOf),
    ignored: names.filter((name) => !counts(name)),
  };
}

function stateOf({ refused, hasEnded, waiting }) {
  if (refused) return "refused";
  if (hasEnded) return "ended";
  return waiting ? "waiting" : "running";
}

// Return "new", "old", "last_good" or "unknown". After the end of a rollout, return null.
function filesOf(stage, report) {
  if (report.refused) return "last_good";
  if (stage.endedMs) return null;
  const { record, version } = stage;
  const isUntouched = ["waiting", "writing"].includes(record.phase) || !record.plan;
  if (record.phase === "undone" && !isUntouched) {
    return Object.values(report.rollouts).includes(version) ? "old" : "unknown";
  }
  const hasChange = WITH_CHANGE.includes(record.phase);
  const changed = record.changed ?? (hasChange && version);
  if (changed && (entryOf(stage, report.rollouts) ?? "") >= changed) return "new";
  return isUntouched && !hasChange ? "old" : "unknown";
}

// An undo ends a refusal within a second. So a report keeps its last one, with the version of the
// record that the machine had then.
function refusalOf(stage, { refused, lastRefusal }, firstVersion) {
  if (refused) return refused;
  const version = lastRefusal && entryOf(stage, lastRefusal.rollouts);
  return version && version >= firstVersion ? lastRefusal.message : null;
}
