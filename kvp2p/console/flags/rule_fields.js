// The part of the form with the rules: their conditions, their results, and their order.
//
// The fields write into the draft. `form` is {draft, edited, redraw}: call `edited()` after each
// change, or `redraw(label)` if fields come or go. That also focuses the field with the label.

import { el, fill } from "../dom.js";
import { button, input, note, select } from "../widgets.js";
import {
  AS_JSON, OPERATORS, jsonOfCondition, newCondition, operatorForNumbers, spaced,
} from "./conditions.js";
import { newResult, writeResult } from "./rules.js";
import { percentOf, setPercent } from "./shares.js";
import { CODE_DEFAULT } from "./words.js";

const GROUPS = { text: "Text", number: "Number", version: "Version", none: "Other" };
const EXAMPLES = { text: "Berlin, Paris", number: "18", version: "2.1.0" };

// Let a text field show and change `target[name]`.
export function bound(control, target, name, onEdit) {
  control.value = target[name];
  control.oninput = () => {
    target[name] = control.value;
    onEdit();
  };
  return control;
}

// A field that grows with its text.
export function textBox(label, kind) {
  const attributes = { rows: 1, spellcheck: "false", autocapitalize: "off", "aria-label": label };
  return el(kind ? `textarea.grows.${kind}` : "textarea.grows", attributes);
}

export function smallButton(text, label, onclick) {
  return button(text, onclick, { kind: "quiet", label });
}

export function ruleFields(form) {
  const { draft } = form;
  function add() {
    const variant = draft.variants.find((other) => other !== draft.defaultVariant);
    const result = newResult("variant", { variant: variant ?? draft.variants[0] });
    draft.rules.push({ match: "and", conditions: [newCondition()], result });
    form.redraw(`Attribute of condition 1 of rule ${draft.rules.length}`);
  }
  return [
    draft.rules.map((rule, index) => ruleCard(form, rule, index)),
    button("Add rule", add, { label: "Add rule" }),
    otherwiseCard(form),
  ];
}

function ruleCard(form, rule, index) {
  const { rules } = form.draft;
  const name = `rule ${index + 1}`;
  // A button at the end of the list keeps the focus, so it is not `disabled`.
  function moveButton(arrow, direction, to) {
    const move = smallButton(arrow, `Move ${name} ${direction}`, () => {
      if (!rules[to]) return;
      [rules[index], rules[to]] = [rules[to], rule];
      form.redraw(`Move rule ${to + 1} ${direction}`);
    });
    move.ariaDisabled = !rules[to];
    return move;
  }
  function remove() {
    rules.splice(index, 1);
    form.redraw("Add rule");
  }
  function addCondition() {
    rule.conditions.push(newCondition());
    form.redraw(`Attribute of condition ${rule.conditions.length} of ${name}`);
  }
  const matches = [["and", "all conditions hold"], ["or", "any condition holds"]];
  const match = select({ "aria-label": `Conditions that ${name} needs` }, matches);
  return el(
    "div.rule",
    { role: "group", "aria-label": `Rule ${index + 1}` },
    el(
      "div.line",
      {},
      el("strong", {}, `${index + 1}. If`),
      rule.conditions.length > 1 && bound(match, rule, "match", form.edited),
      el(
        "div.tools",
        {},
        smallButton("Add condition", `Add condition to ${name}`, addCondition),
        moveButton("↑", "up", index - 1),
        moveButton("↓", "down", index + 1),
        smallButton("Remove", `Remove ${name}`, remove),
      ),
    ),
    rule.conditions.map((_, at) => conditionLine(form, rule, at, name)),
    resultFields(form, rule.result, { lead: "then serve", name, variants: form.draft.variants }),
  );
}

function conditionLine(form, { conditions }, index, ruleName) {
  const condition = conditions[index];
  const name = `condition ${index + 1} of ${ruleName}`;
  const attribute = input({ "aria-label": `Attribute of ${name}`, placeholder: "attribute" });
  const values = textBox(`Values of ${name}`);
  const json = textBox(`JSON of ${name}`, "mono");
  const operator = operatorSelect(`Operator of ${name}`, condition.operator);
  const hint = note("");
  operator.onchange = () => {
    const written = operator.value === AS_JSON && jsonOfCondition(condition);
    if (written) json.value = condition.json = spaced(written);
    Object.assign(condition, { operator: operator.value, spelling: 0 });
    edited();
  };
  function edited() {
    showFields();
    form.edited();
  }
  function showFields() {
    const example = EXAMPLES[OPERATORS[condition.operator]?.kind];
    attribute.hidden = condition.operator === AS_JSON;
    json.hidden = !attribute.hidden;
    values.hidden = !example;
    values.placeholder = `such as ${example}`;
    const other = operatorForNumbers(condition);
    hint.hidden = !other;
    fill(hint, other && `This compares texts. If programs send a number, choose "${other.words}".`);
  }
  function remove() {
    conditions.splice(index, 1);
    form.redraw(`Add condition to ${ruleName}`);
  }
  showFields();
  const line = el(
    "div.line.condition",
    {},
    bound(attribute, condition, "attribute", edited),
    operator,
    bound(values, condition, "values", edited),
    bound(json, condition, "json", form.edited),
    conditions.length > 1 && smallButton("×", `Remove ${name}`, remove),
  );
  return [line, hint];
}

function operatorSelect(label, chosen) {
  const option = (value, text) => el("option", { value, selected: value === chosen }, text);
  const optionsOf = (wanted) =>
    Object.entries(OPERATORS)
      .filter(([, { kind }]) => kind === wanted)
      .map(([value, { words }]) => option(value, words));
  return el(
    "select",
    { "aria-label": label },
    Object.entries(GROUPS).map(([kind, text]) => el("optgroup", { label: text }, optionsOf(kind))),
    option(AS_JSON, "JSON"),
  );
}

function otherwiseCard(form) {
  const { draft } = form;
  const options = [...draft.variants.map(({ name }, at) => [at, name]), [-1, CODE_DEFAULT]];
  const chosen = draft.variants.indexOf(draft.defaultVariant);
  const fallback = select({ "aria-label": "Default variant" }, options, chosen);
  fallback.onchange = () => {
    draft.defaultVariant = draft.variants[fallback.value] ?? null;
    form.edited();
  };
  const name = draft.rules.length > 0 ? "everyone else" : "everyone";
  // One variant for everyone is what the default variant is for.
  const variants = draft.otherwise.variant ? draft.variants : [];
  return el(
    "div.rule",
    { role: "group", "aria-label": `For ${name}` },
    resultFields(form, draft.otherwise, { lead: `For ${name}, serve`, name, variants }),
    el("label.line", {}, el("strong", {}, "Default variant"), fallback),
  );
}

function resultFields(form, result, { lead, name, variants }) {
  const options = [
    ...variants.map((variant, at) => [at, variant.name]),
    ["default", "the default variant"],
    ["split", "a split by percentage"],
    ["json", "the result of JSON"],
  ];
  const chosen = result.kind === "variant" ? variants.indexOf(result.variant) : result.kind;
  const kind = select({ "aria-label": `Result for ${name}` }, options, chosen);
  const details = el("div.content");
  kind.onchange = () => {
    const variant = variants[kind.value];
    if (kind.value === "json") result.json ||= spaced(JSON.stringify(writeResult(result)));
    Object.assign(result, variant ? { kind: "variant", variant } : { kind: kind.value });
    showDetails();
    form.edited();
  };
  function showDetails() {
    const json = textBox(`JSON of the result for ${name}`, "mono");
    fill(
      details,
      result.kind === "json" && bound(json, result, "json", form.edited),
      result.kind === "split" && splitFields(form, result, name),
    );
  }
  showDetails();
  return [el("div.line", {}, el("strong", {}, lead), kind), details];
}

function splitFields(form, result, name) {
  const { variants, defaultVariant } = form.draft;
  const { shares } = result;
  // A new split begins with the variant that these users had. New variants come last.
  const had = result.variant ?? defaultVariant ?? variants.at(-1);
  const isNew = shares.length === 0;
  for (const variant of variants) {
    if (shares.some((share) => share.variant === variant)) continue;
    shares.push({ variant, weight: isNew && variant === had ? 100 : 0 });
  }
  if (shares.length < 2) return note("A split needs a second variant.");
  const controls = shares.map(({ variant }, index) => {
    const about = `${variant.name} for ${name}`;
    const range = { min: 0, max: 100, oninput: ({ target }) => change(index, target) };
    const box = { type: "number", step: 0.01, required: true, ...range };
    return [
      el("input", { type: "range", ...range, "aria-label": `Share of ${about}` }),
      input({ ...box, "aria-label": `Percentage of ${about}`, onblur: () => showPercentages() }),
    ];
  });
  // On the way to "25", a person types "2". Each value counts from the weights before the first.
  let start = { control: null };
  function change(index, control) {
    if (!control.validity.valid) return;
    if (start.control !== control) start = { control, weights: shares.map(({ weight }) => weight) };
    shares.forEach((share, at) => (share.weight = start.weights[at]));
    setPercent(shares, index, control.valueAsNumber);
    showPercentages(control);
    form.edited();
  }
  function showPercentages(except) {
    for (const [index, share] of shares.entries()) {
      const others = controls[index].filter((control) => control !== except);
      for (const control of others) control.value = percentOf(shares, share);
    }
  }
  showPercentages();
  const by = input({ "aria-label": `Split by, for ${name}`, placeholder: "targetingKey" });
  return el(
    "div.shares",
    {},
    shares.map(({ variant }, at) => [el("span", {}, variant.name), controls[at], "%"]),
    el("label.line", {}, el("span.note", {}, "Split by"), bound(by, result, "by", form.edited)),
  );
}
