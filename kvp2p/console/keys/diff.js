// Shows the lines in which two values differ. JSON is indented first, so each field has a line.
//
// Source: the table of longest common subsequences; Wagner and Fischer, *The String-to-String
// Correction Problem* (1974).

import { el } from "../dom.js";
import { count, dateTime, size } from "../format.js";
import { note } from "../widgets.js";
import { formatJson, headerLines, jsonProblem, metadataText, textOf } from "./values.js";

// Guesses: more would take the browser noticeable time.
export const VALUE_BYTES_MAX = 256 * 1024;
const CELLS_MAX = 4_000_000; // beyond, all lines from the first change to the last count as changed
const LINES_SHOWN_MAX = 2_000;
const CONTEXT_LINES = 3;

// Null is a key without a value. A value that was not read has a `size` in place of its `bytes`.
export function diffView(from, to) {
  const values = [from, to];
  const [old, now] = values.map((value) => value?.bytes);
  const isSame = old && old.length === now?.length && old.every((byte, at) => byte === now[at]);
  const attributes = diff(...values.map(attributesOf)).filter(([tag]) => tag !== "span");
  return [
    isSame ? note("The values are the same.") : valueDiff(values),
    attributes.length > 0 && box("Other changes", attributes),
  ];
}

function valueDiff(values) {
  const present = values.filter(Boolean);
  let texts = present.map(({ bytes }) => (bytes?.length <= VALUE_BYTES_MAX ? textOf(bytes) : null));
  if (texts.includes(null)) {
    const needs = `A diff needs texts up to ${size(VALUE_BYTES_MAX)}.`;
    return note(`${describeSizes(present)} ${needs}`);
  }
  if (!texts.some(jsonProblem)) texts = texts.map(formatJson);
  if (texts[0] === texts[1]) return note("The values differ only in white space.");
  if (texts.length === 1 && texts[0] === "") return note("The value is empty.");
  const sides = values.map((value) => (value ? texts.shift().split("\n") : []));
  const lines = folded(diff(...sides));
  return [
    box("Changes", lines.slice(0, LINES_SHOWN_MAX)),
    lines.length > LINES_SHOWN_MAX && note(`And ${count(lines.length - LINES_SHOWN_MAX, "line")}.`),
  ];
}

function describeSizes(values) {
  const sizes = values.map((value) => size(value.bytes?.length ?? value.size)).join(" and ");
  if (values.length === 1) return `The value has ${sizes}.`;
  const areRead = values.every(({ bytes }) => bytes);
  return areRead ? `The values differ (${sizes}).` : `The values have ${sizes}.`;
}

function attributesOf(value) {
  if (!value) return [];
  return [
    ...headerLines(value),
    value.metadataText && `metadata: ${metadataText(value)}`,
    value.expiresAt && `expires: ${dateTime(value.expiresAt * 1000)}`,
  ].filter(Boolean);
}

function box(label, lines) {
  const children = lines.map(([tag, text]) => el(tag, {}, text));
  return el("pre.value.diff", { role: "group", "aria-label": label, tabindex: 0 }, children);
}

// Return pairs of a tag and a line: "del", "ins", or "span" for a line that stays.
export function diff(from, to) {
  const shorter = Math.min(from.length, to.length);
  let [start, end] = [0, 0];
  while (start < shorter && from[start] === to[start]) start++;
  while (start + end < shorter && from.at(-1 - end) === to.at(-1 - end)) end++;
  const [old, now] = [from, to].map((lines) => lines.slice(start, lines.length - end));
  // `common(i, j)` is the number of lines that `old` from i on and `now` from j on have in common.
  const rows = old.length * now.length <= CELLS_MAX ? old.length : 0;
  const table = Array.from({ length: rows }, () => new Uint16Array(now.length));
  const common = (i, j) => table[i]?.[j] ?? 0;
  for (let i = rows - 1; i >= 0; i--) {
    for (let j = now.length - 1; j >= 0; j--) {
      const without = Math.max(common(i + 1, j), common(i, j + 1));
      table[i][j] = old[i] === now[j] ? common(i + 1, j + 1) + 1 : without;
    }
  }
  const stays = (line) => ["span", line];
  const lines = from.slice(0, start).map(stays);
  for (let i = 0, j = 0; i < old.length || j < now.length; ) {
    const isRemoved = i < old.length && common(i + 1, j) >= common(i, j + 1);
    const tag = old[i] === now[j] ? "span" : isRemoved ? "del" : "ins";
    lines.push([tag, tag === "ins" ? now[j] : old[i]]);
    if (tag !== "ins") i++;
    if (tag !== "del") j++;
  }
  return lines.concat(from.slice(from.length - end).map(stays));
}

// Replace each run of lines that are far from all changes with one mark.
function folded(lines) {
  const around = (at) => lines.slice(Math.max(0, at - CONTEXT_LINES), at + CONTEXT_LINES + 1);
  const isNear = lines.map((_, at) => around(at).some(([tag]) => tag !== "span"));
  return lines.flatMap((line, at) => {
    if (isNear[at]) return [line];
    return at === 0 || isNear[at - 1] ? [["span.note", "…"]] : [];
  });
}
