// Says a flag in words, such as "On if city is Berlin", and shows how two flags differ.

import { el } from "../dom.js";
import { shown } from "../format.js";
import { diff } from "../keys/diff.js";
import { badge, note } from "../widgets.js";
import { AS_JSON, OPERATORS, jsonOfCondition, quoted, spaced, valuesOf } from "./conditions.js";
import { draftOf, jsonOfVariant } from "./draft.js";
import { writeResult } from "./rules.js";
import { percentOf } from "./shares.js";

export const CODE_DEFAULT = "the default in your code";
const DISABLED = `Disabled: all users get ${CODE_DEFAULT}`;

// The rules of a flag as a list. `draft` is null for a value that is not a flag.
export function rulesView(draft) {
  if (!draft) return badge("not a valid flag", "bad");
  const item = ([before, result, after]) => {
    const title = before + result + after;
    return el("li", {}, el("span.clamped", { title }, before, el("strong", {}, result), after));
  };
  const rules = el(draft.isEnabled ? "ul.rules" : "ul.rules.note", {}, sentences(draft).map(item));
  return [!draft.isEnabled && el("p", {}, DISABLED), rules];
}

// The lines in which the words of two texts differ. A text is null if there is no flag.
export function changesView(label, from, to) {
  const [before, after] = [from, to].map(linesOf);
  const isChange = (line) => line !== undefined && line[0] !== "span";
  // The neighbours of a rule show where it stands.
  const isNearChange = (_, at, all) => [all[at - 1], all[at], all[at + 1]].some(isChange);
  const lines = [
    ...diff(before.settings, after.settings).filter(isChange),
    ...diff(before.rules, after.rules).filter(isNearChange),
  ];
  if (lines.length === 0) return note("The variants and the rules read the same.");
  const children = lines.map(([tag, text]) => el(tag, {}, text));
  return el("div.diff.in-words", { role: "group", "aria-label": label, tabindex: 0 }, children);
}

function linesOf(text) {
  const draft = text === null ? null : draftOf(text);
  if (!draft) return { settings: text === null ? [] : ["Not a valid flag"], rules: [] };
  const rules = sentences(draft).map((parts) => parts.join(""));
  if (draft.isPlain) return { settings: [], rules };
  const { isEnabled, description, variants, type, defaultVariant, source } = draft;
  const settings = [
    isEnabled ? "Enabled" : DISABLED,
    description && `Description: ${description}`,
    source.fields.has("metadata") && `Metadata: ${spaced(source.fields.get("metadata"))}`,
    ...variants.map((variant) => `Variant ${shown(variant.name)}: ${jsonOfVariant(variant, type)}`),
    `Default variant: ${nameOf(defaultVariant)}`,
  ];
  return { settings: settings.filter(Boolean), rules };
}

// Return each rule as three texts: the words before its result, the result, and the words after.
function sentences(draft) {
  const { isPlain, variants, type, rules, otherwise } = draft;
  if (isPlain) return [["", jsonOfVariant(variants[0], type), " for everyone"]];
  // Other names keep their case, because it matters to programs.
  const first = (result) => resultWords(result, draft).replace(/^(on|off|the)(?= |$)/, capitalized);
  const ruleWords = ({ match, conditions, result }) => {
    const tests = conditions.map(conditionWords).join(`, ${match} `);
    return ["", first(result), ` if ${tests}`];
  };
  if (rules.length > 0) {
    return [...rules.map(ruleWords), ["Otherwise ", resultWords(otherwise, draft), ""]];
  }
  const isSameForAll = ["default", "variant"].includes(otherwise.kind);
  return [["", first(otherwise), isSameForAll ? " for everyone" : ""]];
}

function resultWords(result, draft) {
  const { kind, variant, shares, by } = result;
  if (kind === "json") return `the result of ${spaced(JSON.stringify(writeResult(result)))}`;
  if (kind !== "split") return nameOf(kind === "default" ? draft.defaultVariant : variant);
  const words = shares.map((share) => `${nameOf(share.variant)} for ${percentOf(shares, share)} %`);
  return words.join(", ") + (by ? ` (split by ${shown(by)})` : "");
}

function conditionWords(condition) {
  if (condition.operator === AS_JSON) return spaced(jsonOfCondition(condition));
  const { words, spellings, isNegative, acceptsMissing } = OPERATORS[condition.operator];
  const values = valuesOf(condition);
  const texts = values.map((value) =>
    typeof value === "string" ? shown(quoted(value)) : JSON.stringify(value),
  );
  const last = texts.pop();
  const list = texts.length > 0 ? `${texts.join(", ")} ${isNegative ? "nor" : "or"} ${last}` : last;
  const missing = acceptsMissing?.(spellings[condition.spelling], values) && "or is missing";
  return [shown(condition.attribute), words, list, missing].filter(Boolean).join(" ");
}

function nameOf(variant) {
  return variant ? shown(variant.name) : CODE_DEFAULT;
}

function capitalized(word) {
  return word[0].toUpperCase() + word.slice(1);
}
