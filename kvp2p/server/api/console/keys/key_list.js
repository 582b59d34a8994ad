// The keys under a prefix, as a tree by "/" or as a list.
//
// Keeps true: only the rows that are shown are loaded. So the size of a namespace does not matter.
// An entry is `{name, isPrefix}`. A selected prefix stands for all keys that begin with it.

import { el, fill, patch } from "../dom.js";
import { shown } from "../format.js";
import { partOf, refresher } from "../live.js";
import { session } from "../session.js";
import { button, empty } from "../widgets.js";

const PAGE_ROWS = 100;
const REQUEST_ROWS_MAX = 1_000;
const TAIL_CHARS = 14; // long keys often differ only at their end, so the end stays visible

export class KeyList {
  #selected = new Map();
  #root;

  // `options` has namespace, prefix, isTree, openKey, hrefOf(key), onSelect(), problem and signal.
  constructor(options) {
    Object.assign(this, options);
    this.#root = new Level(this, this.prefix, this.signal);
    this.element = el("div.keys", { onkeydown: moveFocus }, this.#root.element);
  }

  get selection() {
    return [...this.#selected.values()];
  }

  // Load the parts that contain this key again, or all parts if it is null.
  changed(key) {
    this.#root.changed(key);
  }

  markOpen(key) {
    this.openKey = key;
    this.#root.mark();
  }

  select(entry, isSelected) {
    for (const [id, one] of this.#selected) {
      if (id === idOf(entry) || contains(entry, one)) this.#selected.delete(id);
    }
    if (isSelected) this.#selected.set(idOf(entry), entry);
    this.#root.mark();
    this.onSelect();
  }

  // Show in a checkbox whether an entry is selected, by itself or as a part of a prefix.
  markSelected(checkbox, entry) {
    const isOwn = this.#selected.has(idOf(entry));
    checkbox.disabled = !isOwn && this.selection.some((one) => contains(one, entry));
    checkbox.checked = isOwn || checkbox.disabled;
  }
}

// The entries directly under one prefix.
class Level {
  #rows = new Map();
  #wanted = PAGE_ROWS;
  #items = el("ul");
  #end = el("div.end", {}, el("p.note", {}, "Loading …"));
  element = el("div", {}, this.#items, this.#end);

  constructor(list, prefix, signal) {
    Object.assign(this, { list, prefix, signal });
    this.refresh = refresher(() => this.#load(), list.problem, signal);
    this.refresh();
  }

  changed(key) {
    if (key !== null && !key.startsWith(this.prefix)) return;
    this.refresh();
    for (const row of this.#rows.values()) row.level?.changed(key);
  }

  mark() {
    for (const row of this.#rows.values()) row.mark();
  }

  async #load() {
    const { list, prefix, signal } = this;
    const entries = [];
    let cursor = null;
    try {
      do {
        const limit = Math.min(this.#wanted - entries.length, REQUEST_ROWS_MAX);
        const query = { prefix, delimiter: list.isTree ? "/" : null, limit, cursor, signal };
        const page = await session.client.listPage(list.namespace.id, query);
        entries.push(...page.keys.map(({ name }) => ({ name, isPrefix: false })));
        entries.push(...page.prefixes.map((name) => ({ name, isPrefix: true })));
        cursor = page.cursor;
      } while (cursor && entries.length < this.#wanted);
    } catch (error) {
      if (this.#rows.size === 0) fill(this.#end);
      throw error;
    }
    this.#draw(entries.sort((one, other) => (one.name < other.name ? -1 : 1)));
    const more = () => {
      this.#wanted *= 2;
      this.refresh();
    };
    const none = prefix ? "No key begins with this prefix" : "This namespace has no keys";
    patch(this.#end, cursor ? button("Show more", more) : entries.length === 0 && empty(none));
  }

  // Rows that stay are not moved, so they keep the focus and their open levels.
  #draw(entries) {
    const old = this.#rows;
    const rowOf = (entry) => old.get(idOf(entry)) ?? new Row(this, entry);
    this.#rows = new Map(entries.map((entry) => [idOf(entry), rowOf(entry)]));
    for (const [id, row] of old) if (!this.#rows.has(id)) row.remove();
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
    const start = list.isTree ? prefix.lastIndexOf("/") + 1 : 0;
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
    this.element = el("li", {}, el("div.row", {}, el("label", {}, this.checkbox), this.link));
    this.mark();
    if (entry.isPrefix && list.openKey?.startsWith(entry.name)) this.#toggle();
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
