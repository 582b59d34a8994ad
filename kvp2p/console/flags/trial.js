// The trial context, and the result that the node gives for it. The console evaluates no rule.

import { el, fill } from "../dom.js";
import { shown } from "../format.js";
import { jsonProblem, parseExact } from "../keys/values.js";
import { badge, clamped, field, input } from "../widgets.js";
import { AS_JSON, OPERATORS, isObject } from "./conditions.js";
import { CODE_DEFAULT } from "./words.js";

const FIELDS_MAX = 8; // further attributes go into the JSON
const HAS_NO_FIELD = /^\$flagd|\\|__proto__/; // the node sets $flagd, and the others need escapes
const REASONS = { TARGETING_MATCH: "by a rule", DEFAULT: "by default", DISABLED: "disabled" };

let lastJson = '{"targetingKey":"ada"}'; // the next page or editor begins with the same context

// A field for each attribute that the rules use, and the whole context as JSON.
export function contextFields(onEdit) {
  let boxes = new Map(); // by attribute
  let isText = new Map();
  const fields = el("div.attributes");
  const json = el("textarea.mono.grows", { spellcheck: "false", "aria-label": "Context as JSON" });
  json.value = lastJson;
  json.oninput = () => {
    showValues();
    edited();
  };
  const details = el("details", {}, el("summary", {}, "As JSON"), json);

  function edited() {
    lastJson = json.value;
    onEdit();
  }

  // Throws if the JSON is invalid.
  function context() {
    const problem = jsonProblem(json.value);
    if (problem) throw new Error(`the context is not valid JSON: ${problem}`);
    return parseExact(json.value);
  }

  function objectOrEmpty() {
    const parsed = jsonProblem(json.value) ? null : context();
    return isObject(parsed) ? parsed : {};
  }

  function showValues() {
    const whole = objectOrEmpty();
    for (const [attribute, box] of boxes) {
      const value = attribute.split(".").reduce(ownField, whole);
      box.value = typeof value === "string" ? value : (JSON.stringify(value) ?? "");
    }
  }

  function setValue(attribute, text) {
    const whole = objectOrEmpty();
    const path = attribute.split(".");
    const last = path.pop();
    let parent = whole;
    for (const name of path) {
      if (!isObject(ownField(parent, name))) parent[name] = {};
      parent = parent[name];
    }
    if (text === "") delete parent[last];
    else parent[last] = isText.get(attribute) || jsonProblem(text) ? text : parseExact(text);
    json.value = JSON.stringify(whole);
    edited();
  }

  function offerAttributesOf(drafts) {
    isText = attributesOf(drafts);
    const names = [...isText.keys()].slice(0, FIELDS_MAX);
    if (String(names) === String([...boxes.keys()])) return;
    const focused = [...boxes].find(([, box]) => box === document.activeElement)?.[0];
    const boxOf = (name) => input({ oninput: ({ target }) => setValue(name, target.value) });
    boxes = new Map(names.map((name) => [name, boxOf(name)]));
    fill(fields, [...boxes].map(([name, box]) => field(clamped(shown(name)), box)));
    showValues();
    boxes.get(focused)?.focus();
  }

  offerAttributesOf([]);
  return { element: el("div.content.cards", {}, fields, details), context, offerAttributesOf };
}

// Return for each attribute of the rules whether they compare it as a text.
function attributesOf(drafts) {
  const found = new Map([["targetingKey", true]]);
  const add = (name, isText) => {
    if (name && !found.has(name) && !HAS_NO_FIELD.test(name)) found.set(name, isText);
  };
  for (const { rules, otherwise } of drafts.filter(Boolean)) {
    for (const { attribute, operator } of rules.flatMap((rule) => rule.conditions)) {
      if (operator === AS_JSON) continue;
      add(attribute, ["text", "version"].includes(OPERATORS[operator].kind));
    }
    for (const { by } of [...rules.map((rule) => rule.result), otherwise]) add(by, true);
  }
  return found;
}

function ownField(parent, name) {
  return isObject(parent) && Object.hasOwn(parent, name) ? parent[name] : undefined;
}

// One answer of the node.
export function resultView({ value, variant, reason, errorDetails }) {
  if (errorDetails) return [badge("error", "bad"), " ", errorDetails];
  const named = value !== undefined && variant !== "default" && shown(variant);
  return [
    el("strong", {}, clamped(value === undefined ? CODE_DEFAULT : JSON.stringify(value))),
    el("span.note", {}, clamped([named, REASONS[reason]].filter(Boolean).join(", "))),
  ];
}
