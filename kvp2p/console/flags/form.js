// The form of a flag: its state, its variants and its rules, or the whole flag as JSON.

import { el, fill } from "../dom.js";
import { formatJson, jsonProblem, jsonTokens } from "../keys/values.js";
import { problemArea } from "../problems.js";
import { button, choice, field, input, note, segments, select } from "../widgets.js";
import { parseTyped } from "./conditions.js";
import { addVariants, draftOf, readFlag, removeVariant, writeFlag } from "./draft.js";
import { bound, ruleFields, smallButton, textBox } from "./rule_fields.js";
import { CODE_DEFAULT } from "./words.js";

const TYPES = [["boolean", "Boolean"], ["text", "Text"], ["number", "Number"], ["json", "JSON"]];
const VIEWS = ["Form", "JSON"];

// Return {element, text}. `text()` returns the flag as it is now, or throws if it is incomplete.
export function flagForm(opened, onEdit) {
  let draft = draftOf(opened); // null while the JSON is shown
  let beforeJson; // the flag when the JSON was opened, and what the field showed then
  const problem = problemArea();
  const content = el("div.content");
  const json = el("textarea.mono", { rows: 18, spellcheck: "false", oninput: onEdit });
  const views = segments("Edit as", VIEWS, draft ? "Form" : "JSON", changeView);

  function text() {
    if (draft) return writeFlag(draft);
    if (json.value === beforeJson.shown) return beforeJson.text;
    parseTyped(json.value);
    return jsonTokens(json.value).join("");
  }

  function showJson(flag) {
    draft = null;
    json.value = jsonProblem(flag) ? flag : formatJson(flag);
    beforeJson = { text: flag, shown: json.value };
    fill(content, field("Flag as JSON", json, "A plain value, or a definition in flagd's format."));
  }

  function showForm(read) {
    draft = read;
    fill(content, draftFields(draft, onEdit));
  }

  function changeView(view) {
    try {
      if (view === "JSON") showJson(text());
      else showForm(readFlag(text()));
      problem.clear();
    } catch (error) {
      problem.show(error);
      const stays = views.querySelector(":not(:checked)[type=radio]");
      stays.checked = true;
      stays.focus();
    }
  }

  if (draft) showForm(draft);
  else showJson(opened);
  return { element: [views, problem.element, content], text };
}

function draftFields(draft, edited) {
  const element = el("div.content");
  const rules = el("div.content.cards");
  const form = { draft, edited, redraw, drawRules: () => fill(rules, ruleFields(form)) };

  function redraw(label) {
    draw();
    [...element.querySelectorAll("[aria-label]")].find((node) => node.ariaLabel === label).focus();
    edited();
  }

  function draw() {
    if (draft.isPlain) return fill(element, plainFields(form));
    const onchange = ({ target }) => {
      draft.isEnabled = target.checked;
      edited();
    };
    const hint = `Otherwise all users get ${CODE_DEFAULT}.`;
    const description = bound(textBox("Description"), draft, "description", edited);
    description.placeholder = "Description";
    form.drawRules();
    return fill(
      element,
      description,
      choice({ checked: draft.isEnabled, onchange }, "Enabled.", hint),
      variantFields(form),
      el("div.line", {}, el("h3", {}, "Rules"), note("The first rule that matches decides.")),
      rules,
    );
  }

  draw();
  return element;
}

function plainFields(form) {
  const value = el("div.line.variant");
  const drawValue = () => fill(value, valueField(form, form.draft.variants[0], "Value"));
  function expand() {
    addVariants(form.draft);
    form.redraw("Add rule");
  }
  drawValue();
  return [
    el("div.line", {}, el("h3", {}, "Value for everyone"), typeSelect(form, drawValue)),
    value,
    button("Add variants and rules", expand),
  ];
}

function variantFields(form) {
  const { draft } = form;
  const problem = problemArea();
  const lines = el("div.content.cards");
  const drawLines = () => fill(lines, draft.variants.map(line));

  function line(variant, index) {
    const about = `variant ${index + 1}`;
    const name = input({ "aria-label": `Name of ${about}`, placeholder: "name" });
    const renamed = () => {
      form.drawRules();
      form.edited();
    };
    return el(
      "div.line.variant",
      {},
      bound(name, variant, "name", renamed),
      valueField(form, variant, `Value of ${about}`),
      draft.variants.length > 1 && smallButton("×", `Remove ${about}`, () => remove(variant)),
    );
  }

  function add() {
    draft.variants.push({ name: "", typed: {} });
    form.redraw(`Name of variant ${draft.variants.length}`);
  }

  function remove(variant) {
    if (!removeVariant(draft, variant)) {
      problem.show(new Error(`users still get "${variant.name}". First serve them another one`));
      return;
    }
    form.redraw("Add variant");
  }

  drawLines();
  const tools = el("div.tools", {}, smallButton("Add variant", "Add variant", add));
  return el(
    "div.content.cards",
    {},
    el("div.line", {}, el("h3", {}, "Variants"), typeSelect(form, drawLines), tools),
    lines,
    problem.element,
  );
}

function typeSelect(form, drawValues) {
  return bound(select({ "aria-label": "Type" }, TYPES), form.draft, "type", () => {
    drawValues();
    form.edited();
  });
}

function valueField({ draft, edited }, variant, label) {
  const { type, variants } = draft;
  const first = { boolean: String(variant === variants[0]), text: "", number: "0", json: "{}" };
  variant.typed[type] ??= first[type];
  const control =
    type === "boolean"
      ? select({ "aria-label": label }, [["true", "true"], ["false", "false"]])
      : textBox(label, type !== "text" && "mono");
  return bound(control, variant.typed, type, edited);
}
