// Small parts that several pages use.

import { el } from "./dom.js";

const TOAST_MS = 5_000;
const ROW_IDS = ["id", "node_id", "name", "version"];
let lastId = 0;
let toastTimer;

export function newId() {
  return `id${++lastId}`;
}

// `label` tells screen readers what the button is about, if its text alone does not.
export function button(text, onclick, { kind, label } = {}) {
  return el("button", { type: "button", class: kind, "aria-label": label, onclick }, text);
}

// A quiet button in a row of a table.
export function rowButton(text, about, onclick) {
  return button(text, onclick, { kind: "quiet", label: `${text} ${about}` });
}

export function heading(level, title, ...actions) {
  const text = el(`h${level}`, { tabindex: -1 }, title);
  return el("div.heading", {}, text, el("div.actions", {}, actions));
}

export function note(text) {
  return el("p.note", {}, withCode(text));
}

export function empty(title, text) {
  return el("div.empty", {}, el("strong", {}, title), text && note(text));
}

// Show the parts of a text that stand between backticks as code.
export function withCode(text) {
  return text.split("`").map((part, index) => (index % 2 ? el("code", {}, part) : part));
}

// `columns` maps titles to functions that return a cell. The column "" holds buttons.
// When rows come or go, `patch` recognizes each one by the field that `ROW_IDS` names first.
export function table(label, rows, columns) {
  const entries = Object.entries(columns).filter(([, cellOf]) => cellOf);
  const title = ([text]) => el("th", { scope: "col" }, text || el("span.unseen", {}, "Actions"));
  const cell = (row, [text, cellOf]) =>
    el(text ? "td" : "td.buttons", { "data-title": text || null }, el("div", {}, cellOf(row)));
  const idOf = (row) => ROW_IDS.map((name) => row[name]).find(Boolean);
  const line = (row) =>
    el("tr", { "data-id": idOf(row) }, entries.map((column) => cell(row, column)));
  return el(
    "div.table",
    { role: "group", "aria-label": label, tabindex: 0 },
    el(
      "table",
      { "aria-label": label },
      el("thead", {}, el("tr", {}, entries.map(title))),
      el("tbody", {}, rows.map(line)),
    ),
  );
}

// `pairs` maps names to values. Pairs without a value are left out.
export function facts(pairs) {
  const present = Object.entries(pairs).filter(([, value]) => value);
  const pair = ([name, value]) => [el("dt", {}, name), el("dd", {}, value)];
  return el("dl.facts", {}, present.map(pair));
}

export function badge(text, kind) {
  return el(kind ? `span.badge.${kind}` : "span.badge", {}, text);
}

// At most three lines of a text that may be very long.
export function clamped(text) {
  return el("span.clamped", { title: text }, text);
}

export function field(label, control, hint) {
  control.id = newId();
  const help = hint && el("p.note", { id: newId() }, withCode(hint));
  if (help) control.setAttribute("aria-describedby", help.id);
  return el("div.field", {}, el("label", { for: control.id }, label), control, help);
}

export function input(attributes = {}) {
  const plain = { autocomplete: "off", autocapitalize: "off", spellcheck: "false" };
  return el("input", { type: "text", ...plain, ...attributes });
}

// `options` are pairs of a value and a text.
export function select(attributes, options, chosen) {
  const option = ([value, text]) => el("option", { value, selected: value === chosen }, text);
  return el("select", attributes, options.map(option));
}

// A checkbox or a radio button with its label.
export function choice(attributes, text, hint) {
  const words = el("span", {}, text, hint && el("span.note", {}, ` ${hint}`));
  return el("label.choice", {}, el("input", { type: "checkbox", ...attributes }), words);
}

export function group(legend, ...children) {
  return el("fieldset", {}, el("legend", {}, legend), children);
}

// Radio buttons that look like tabs.
export function segments(label, names, chosen, onChoose) {
  const name = newId();
  const segment = (text) => {
    const radio = { type: "radio", name, checked: text === chosen, onchange: () => onChoose(text) };
    return el("label", {}, el("input", radio), text);
  };
  return el("div.segments", { role: "radiogroup", "aria-label": label }, names.map(segment));
}

// A text that is shown only once, such as a new token.
export function secretField(label, text, hint) {
  const box = input({ class: "mono", value: text, readonly: true, onfocus: () => box.select() });
  const copy = button("Copy", async () => {
    box.focus();
    // The clipboard is missing on plain HTTP, and the person may refuse it.
    const isCopied = await navigator.clipboard?.writeText(text).then(() => true, () => false);
    copy.textContent = isCopied ? "Copied" : "Press Ctrl+C";
  });
  const whole = field(label, box, hint);
  const row = el("div.joined");
  box.replaceWith(row);
  row.append(box, copy);
  return whole;
}

// Report that something is done. Errors are shown where they happen, and stay.
export function toast(text) {
  const place = document.getElementById("toast");
  place.textContent = text;
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => place.replaceChildren(), TOAST_MS);
}
