// The keys under a prefix, as a tree by "/" or as a list, or the deleted ones. The other keys that
// contain the text of the prefix follow.
//
// Keeps true: a load ends when it has the rows to show, or after a limited number of requests.
// An entry is `{name, isPrefix}`. A selected prefix stands for all keys that begin with it.

import { el, fill, patch } from "../dom.js";
import { count, dateTime, shown, size } from "../format.js";
import { partOf, refresher } from "../live.js";
import { allowedPrefixes, session } from "../session.js";
import { button, empty } from "../widgets.js";
import { RESERVED_PREFIX } from "./reserved_keys.js";

const PAGE_ROWS = 100;
const REQUEST_ROWS_MAX = 1_000;
const REQUESTS_MAX = 50; // for one load, until the person asks for more. Guess
const IDLE_FACTOR = 5; // after a change, a search waits so many times as long as it last took
const PREVIEW_BYTES = 80;
const TAIL_CHARS = 14; // long keys often differ only at their end, so the end stays visible

export class KeyList {
  #selected = new Map();
  #levels;

  // `options` has namespace, prefix, isTree, isDeleted, openKey, hrefOf(key), onSelect(), problem
  // and signal.
  constructor(options) {
    Object.assign(this, options);
    this.#levels = [new Level(this, this.prefix, this.signal)];
    if (this.prefix) this.#levels.push(new Level(this, "", this.signal, this.prefix));
    const elements = this.#levels.map((level) => level.element);
    this.element = el("div.keys", { onkeydown: moveFocus }, elements);
  }

  // Select the prefix, and the other keys that are shown. Or select nothing.
  selectAll(isSelected) {
    const entries = [{ name: this.prefix, isPrefix: true }, ...(this.#levels[1]?.entries ?? [])];
    this.#selected = new Map(isSelected ? entries.map((entry) => [idOf(entry), entry]) : []);
    this.#mark();
    this.onSelect();
  }

  get selection() {
    return [...this.#selected.values()];
  }

  // Load the parts that contain this key again, or all parts if it is null.
  changed(key) {
    for (const level of this.#levels) level.changed(key);
  }

  markOpen(key) {
    this.openKey = key;
    this.#mark();
  }

  #mark() {
    for (const level of this.#levels) level.mark();
  }

  select(entry, isSelected) {
    for (const [id, selected] of this.#selected) {
      if (id === idOf(entry) || contains(entry, selected)) this.#selected.delete(id);
    }
    if (isSelected) this.#selected.set(idOf(entry), entry);
    this.#mark();
    this.onSelect();
  }

  // Show in a checkbox whether an entry is selected, by itself or as a part of a prefix.
  markSelected(checkbox, entry) {
    const isOwn = this.#selected.has(idOf(entry));
    checkbox.disabled = !isOwn && this.selection.some((selected) => contains(selected, entry));
    checkbox.checked = isOwn || checkbox.disabled;
  }
}

// The entries directly under one prefix. With `text`, the keys that contain it, in upper or lower
// case, except those that begin with it.
class Level {
  entries = [];
  #rows = new Map();
  #wanted = PAGE_ROWS;
  #requestsMax = REQUESTS_MAX;
  #isAsked = true; // the person waits for a load, and sees its progress
  #tookMs = 0;
  #timer = null;
  #items = el("ul");
  #end = el("div.end", {}, el("p.note", {}, "Loading …"));

  constructor(list, prefix, signal, text = null) {
    Object.assign(this, { list, prefix, signal, text, isTree: list.isTree && !text });
    const title = text && el("p.others", {}, "Other keys with ", el("code", {}, shown(text)));
    this.element = el("div", {}, title, this.#items, this.#end);
    this.refresh = refresher(() => this.#load(), list.problem, signal);
    this.refresh();
  }

  #matches(key) {
    if (!this.text) return key.startsWith(this.prefix);
    return !key.startsWith(this.text) && key.toLowerCase().includes(this.text.toLowerCase());
  }

  changed(key) {
    if (key !== null && !this.#matches(key)) return;
    const pauseMs = this.text || this.list.isDeleted ? IDLE_FACTOR * this.#tookMs : 0;
    this.#timer ??= setTimeout(() => {
      this.#timer = null;
      this.refresh();
    }, pauseMs);
    for (const row of this.#rows.values()) row.level?.changed(key);
  }

  mark() {
    for (const row of this.#rows.values()) row.mark();
  }

  async #load() {
    const { list, text } = this;
    const beganMs = performance.now();
    const isSearch = text || list.isDeleted;
    const prefixes = allowedPrefixes(this.prefix);
    const entries = [];
    let [cursor, requests, searched] = [null, 0, 0];
    try {
      while (prefixes.length && entries.length < this.#wanted && requests++ < this.#requestsMax) {
        const page = await this.#page(prefixes[0], cursor, this.#wanted - entries.length);
        entries.push(...page.entries.filter((entry) => this.#matches(entry.name)));
        searched += page.entries.length;
        cursor = page.cursor;
        if (!cursor) prefixes.shift();
        if (this.#isAsked && isSearch) this.#showProgress(entries, requests, searched);
      }
    } catch (error) {
      if (this.#isAsked) fill(this.#end);
      throw error;
    }
    this.#isAsked = false;
    this.#tookMs = performance.now() - beganMs;
    this.#draw(entries);
    patch(this.#end, this.#ending(entries.length, prefixes.length === 0, searched));
  }

  async #page(prefix, cursor, missing) {
    const { list, signal } = this;
    const limit = this.text ? REQUEST_ROWS_MAX : Math.min(missing, REQUEST_ROWS_MAX);
    const query = { prefix, delimiter: this.isTree ? "/" : null, limit, cursor, signal };
    const page = await (list.isDeleted
      ? session.client.listDeleted(list.namespace.id, query)
      : session.client.listPage(list.namespace.id, { ...query, preview: PREVIEW_BYTES }));
    const folders = (page.prefixes ?? []).map((name) => ({ name, isPrefix: true }));
    // Each change of many keys leaves a deleted mark, which must not be restored.
    const isShown = ({ name }) => !(list.isDeleted && name.startsWith(RESERVED_PREFIX));
    return { entries: [...page.keys.filter(isShown), ...folders], cursor: page.cursor };
  }

  #showProgress(entries, value, searched) {
    if (entries.length > this.#rows.size) this.#draw(entries);
    const bar = el("progress", { "aria-label": "Search", value, max: this.#requestsMax });
    const text = this.text ? `Searched ${count(searched, "key")} …` : "Loading …";
    patch(this.#end, el("p.note", {}, text), bar);
  }

  #ending(found, isComplete, searched) {
    const isFull = found >= this.#wanted;
    const unit = this.list.isDeleted ? "deleted key" : "key";
    const summary = (text) => el("p.note", {}, text);
    const more = () => {
      if (isFull) this.#wanted *= 2;
      else this.#requestsMax *= 2;
      this.#isAsked = true;
      this.refresh();
    };
    if (!isComplete || found > this.#wanted) {
      if (isFull) return button("Show more", more);
      const part = this.text ? `the first ${count(searched, unit)}` : "a part of the keys";
      return [summary(`Searched only ${part}.`), button("Search further", more)];
    }
    if (this.text) return summary(`Found ${found || "none"} in ${count(searched, unit)}.`);
    if (found > 0) return null;
    if (this.prefix) return summary(`No ${unit} begins with this text.`);
    if (!this.list.isDeleted) return empty("This namespace has no keys");
    return empty("No deleted keys", "A key is listed while the history has its last value.");
  }

  // Rows that stay are not moved, so they keep the focus and their open levels.
  #draw(found) {
    const entries = found.slice(0, this.#wanted).sort((a, b) => (a.name < b.name ? -1 : 1));
    this.entries = entries;
    const old = this.#rows;
    const rowOf = (entry) => old.get(idOf(entry)) ?? new Row(this, entry);
    this.#rows = new Map(entries.map((entry) => [idOf(entry), rowOf(entry)]));
    for (const [id, row] of old) if (!this.#rows.has(id)) row.remove();
    for (const entry of entries) this.#rows.get(idOf(entry)).describe(entry);
    let next = this.#items.firstChild;
    for (const { element } of this.#rows.values()) {
      if (element === next) next = next.nextSibling;
      else this.#items.insertBefore(element, next);
    }
  }
}

class Row {
  level = null; // the level below, while it is open
  #closing;

  constructor(parent, entry) {
    const { list, prefix } = parent;
    const start = parent.isTree ? prefix.lastIndexOf("/") + 1 : 0;
    const name = shown(entry.name.slice(start) || entry.name);
    const names = { "aria-label": name, title: shown(entry.name) };
    Object.assign(this, { parent, list, entry });
    this.checkbox = el("input", {
      type: "checkbox",
      "aria-label": `Select ${shown(entry.name)}`,
      onchange: () => list.select(entry, this.checkbox.checked),
    });
    this.link = entry.isPrefix
      ? el("button.name", { ...names, "aria-expanded": "false", onclick: () => this.#toggle() })
      : el("a.name", { ...names, href: list.hrefOf(entry.name) });
    const chars = [...name];
    const parts = [chars.slice(0, -TAIL_CHARS), chars.slice(-TAIL_CHARS)];
    fill(this.link, parts.map((part) => el("span", {}, part.join(""))));
    this.preview = el("span.preview", { onclick: () => this.link.click() });
    const row = el("div.row", {}, el("label", {}, this.checkbox), this.link, this.preview);
    this.element = el("li", {}, row);
    this.mark();
    if (entry.isPrefix && list.openKey?.startsWith(entry.name)) this.#toggle();
  }

  describe(entry) {
    if (this.list.isDeleted) patch(this.preview, `deleted ${dateTime(entry.deletedMs)}`);
    else if (!entry.isPrefix) patch(this.preview, previewOf(entry));
  }

  mark() {
    this.list.markSelected(this.checkbox, this.entry);
    const isOpen = !this.entry.isPrefix && this.list.openKey === this.entry.name;
    this.link.ariaCurrent = isOpen || null;
    this.level?.mark();
  }

  remove() {
    this.#closing?.abort();
    this.element.remove();
  }

  #toggle() {
    if (this.level) {
      this.#closing.abort();
      this.level.element.remove();
      this.level = null;
    } else {
      this.#closing = partOf(this.parent.signal);
      this.level = new Level(this.list, this.entry.name, this.#closing.signal);
      this.element.append(this.level.element);
    }
    this.link.ariaExpanded = this.level !== null;
  }
}

// Return the start of a text. Other values, and large ones, show their size and their type.
function previewOf({ bytes, size: wholeBytes, headers }) {
  const isCut = bytes?.length < wholeBytes;
  // With `stream`, a character that is cut in two is left out.
  const text = bytes && new TextDecoder().decode(bytes, { stream: isCut });
  if (!text?.trim() || /[\0-\x08\ufffd]/.test(text)) {
    return el("i", {}, [size(wholeBytes), headers?.["content-type"]].filter(Boolean).join(", "));
  }
  return shown(text.replace(/\s+/g, " ").trim()) + (isCut ? "…" : "");
}

function idOf({ name, isPrefix }) {
  return `${isPrefix ? "prefix" : "key"} ${name}`;
}

function contains(entry, other) {
  return entry.isPrefix && other.name.startsWith(entry.name);
}

// Up and down go to the next row. Right and left open and close a prefix.
function moveFocus(event) {
  const { key, target, currentTarget } = event;
  const step = { ArrowUp: -1, ArrowDown: 1 }[key];
  if (step && target.closest(".row")) {
    const selector = target.type === "checkbox" ? "input:enabled" : ".name";
    const alike = [...currentTarget.querySelectorAll(selector)];
    alike[alike.indexOf(target) + step]?.focus();
    event.preventDefault();
  } else if (target.ariaExpanded === { ArrowRight: "false", ArrowLeft: "true" }[key]) {
    target.click();
  }
}
