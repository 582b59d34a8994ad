// Reads, writes and their latency during the last hour. Each node keeps its own numbers
// (http/api/traffic_history.py). This module adds them up.

import { el, patch } from "../dom.js";
import { latency, rounded } from "../format.js";
import { poll } from "../live.js";
import { problemArea } from "../problems.js";
import { admin, session } from "../session.js";
import { heading, note, select } from "../widgets.js";
import { plot } from "./plot.js";

const POLL_MS = 10_000;
const HOUR_S = 3_600;
const YOUNG_S = 600; // until nodes have run for longer than this, the plots show only this time

export function trafficSection(signal) {
  const histories = new Map(); // the intervals of each node, by its id
  let members = [];
  let silent = [];
  let scale = null; // `now`, `interval_s` and `bounds_s` of the newest response
  let refresh = null;
  const problem = problemArea();
  const chosen = select({ "aria-label": "Node of the plots", onchange: draw }, []);
  const remark = el("div");
  const plots = [
    ["reads", plot("Reads per second", ["reads"], rounded), rate],
    ["writes", plot("Writes per second", ["writes"], rounded), rate],
    ["reads", plot("Read latency", ["median", "p99"], latency), percentiles],
    ["writes", plot("Write latency", ["median", "p99"], latency), percentiles],
  ];
  const element = el(
    "section",
    {},
    heading(2, "The last hour", chosen),
    problem.element,
    el("div.plots", {}, plots.map(([, chart]) => chart.element)),
    remark,
  );

  function setMembers(present) {
    members = present;
    const option = (member) => el("option", { value: member.node_id }, member.name);
    patch(chosen, el("option", { value: "" }, "All members"), members.map(option));
    refresh ??= poll(load, POLL_MS, problem, signal);
  }

  async function load() {
    const asked = members;
    const results = await Promise.allSettled(asked.map((member) => loadNode(member.node_id)));
    silent = asked.filter((_, index) => results[index].status === "rejected");
    draw();
  }

  async function loadNode(at) {
    const known = histories.get(at) ?? [];
    const path = `traffic?after=${known.at(-1)?.end ?? 0}`;
    const { intervals, ...rest } = await admin("GET", path, { at, signal });
    histories.set(at, [...known, ...intervals].filter(({ end }) => end > rest.now - HOUR_S));
    if (at === session.node.node_id || !scale) scale = rest;
  }

  function draw() {
    if (!scale) return;
    const ids = chosen.value ? [chosen.value] : [...histories.keys()];
    // Leave out the newest interval while some nodes may not have it yet.
    const last = Math.floor((scale.now - 1) / scale.interval_s) * scale.interval_s;
    const intervals = ids.flatMap((id) => histories.get(id) ?? []);
    const span = intervals.some(({ end }) => end <= last - YOUNG_S) ? HOUR_S : YOUNG_S;
    const ends = [];
    for (let end = last; end > last - span; end -= scale.interval_s) ends.unshift(end);
    for (const [kind, chart, valuesOf] of plots) {
      const sums = added(intervals, kind);
      const pointAt = (end) => ({ end, values: sums.has(end) ? valuesOf(sums.get(end)) : null });
      chart.draw(ends.map(pointAt));
    }
    const names = silent.map(({ name }) => name).join(", ");
    const about = `Reads and writes of keys, in intervals of ${scale.interval_s} s.`;
    patch(remark, note(names ? `${about} No answer from ${names}: numbers are missing.` : about));
  }

  function rate(counts) {
    return [total(counts) / scale.interval_s];
  }

  function percentiles(counts) {
    return total(counts) ? [0.5, 0.99].map((part) => quantile(counts, scale.bounds_s, part)) : null;
  }

  return { element, setMembers };
}

// Return the counts of all buckets by the end of the interval.
function added(intervals, kind) {
  const sums = new Map();
  for (const { end, [kind]: counts } of intervals) {
    sums.set(end, counts.map((count, index) => count + (sums.get(end)?.[index] ?? 0)));
  }
  return sums;
}

function total(counts) {
  return counts.reduce((sum, count) => sum + count, 0);
}

// Assume that the requests of a bucket are spread evenly, as Prometheus does.
function quantile(counts, bounds, part) {
  let rank = part * total(counts);
  for (const [index, upper] of bounds.entries()) {
    const lower = bounds[index - 1] ?? 0;
    if (rank <= counts[index]) return lower + ((upper - lower) * rank) / counts[index];
    rank -= counts[index];
  }
  return bounds.at(-1);
}
