// A flag as the form holds it, the *draft*. Turns the text of a flag into a draft, and back.
//
// Keeps true: a draft that was not edited gives the text that it was read from. After an edit, all
// other fields keep their text and their order, also those that the form does not know.

import { formatJson, jsonTokens, parseExact } from "../keys/values.js";
import { parseNumber, parseTyped } from "./conditions.js";
import { inPlace, readRules, writeRules } from "./rules.js";

export const NEW_FLAG =
  '{"state":"ENABLED","variants":{"on":true,"off":false},"defaultVariant":"off"}';
const OF_DEFINITION = ["variants", "defaultVariant", "targeting"]; // as in core/flags.py

// Throws if the text is neither a plain value nor a definition that the form can hold.
export function readFlag(text) {
  const flag = parseTyped(text);
  if (flag === null) throw new Error("a flag cannot be null");
  const isPlain = !OF_DEFINITION.some((name) => Object.hasOwn(flag, name));
  const fields = isPlain ? new Map() : fieldsOf(text);
  const values = isPlain ? new Map([["default", text]]) : fieldsOf(fields.get("variants") ?? "");
  const types = new Set([...values.values()].map(typeOf));
  if (types.size !== 1) throw new Error("a flag needs `variants` that all have one type");
  const [type] = types;
  const variants = [...values].map(([name, json]) => ({
    name,
    typed: { [type]: type === "text" ? JSON.parse(json) : formatJson(json) },
  }));
  const definition = isPlain ? { state: "ENABLED", defaultVariant: "default" } : flag;
  const draft = {
    isPlain,
    isEnabled: definition.state === "ENABLED",
    description: String(definition.description ?? ""),
    type,
    variants,
    defaultVariant: variants.find(({ name }) => name && name === definition.defaultVariant) ?? null,
    ...readRules(definition.targeting, variants),
  };
  return { ...draft, source: { text, fields, isPlain, written: writtenFields(draft) } };
}

// Return the draft of a text, or null if the form cannot hold it.
export function draftOf(text) {
  try {
    return readFlag(text);
  } catch {
    return null;
  }
}

// Return the text of a draft. Throws an error that names the place of an invalid entry.
export function writeFlag(draft) {
  const { source } = draft;
  const written = writtenFields(draft);
  const changed = [...written].filter(([name, json]) => json !== source.written.get(name));
  if (changed.length === 0 && draft.isPlain === source.isPlain) return source.text;
  if (draft.isPlain) return jsonOfVariant(draft.variants[0], draft.type);
  return objectOf(new Map([...source.fields, ...(source.isPlain ? written : changed)]));
}

// Turn a plain value into a definition that gives all users the same value.
export function addVariants(draft) {
  draft.isPlain = false;
  if (draft.type !== "boolean") return;
  const isOn = draft.variants[0].typed.boolean === "true";
  draft.variants = readFlag(NEW_FLAG).variants;
  draft.defaultVariant = draft.variants[isOn ? 0 : 1];
}

// Remove a variant, unless some users get it. Return whether it was removed.
export function removeVariant(draft, variant) {
  const results = [...draft.rules.map((rule) => rule.result), draft.otherwise];
  const isOther = (share) => share.variant !== variant;
  const hasShare = ({ shares }) => shares.some((share) => !isOther(share) && share.weight > 0);
  const serves = (result) =>
    result.kind === "split" ? hasShare(result) : result.kind === "variant" && !isOther(result);
  if (variant === draft.defaultVariant || results.some(serves)) return false;
  for (const result of results) {
    // A result also remembers the variant and the split that were chosen before its present kind.
    if (result.variant === variant) result.variant = null;
    result.shares = hasShare(result) ? [] : result.shares.filter(isOther);
  }
  draft.variants.splice(draft.variants.indexOf(variant), 1);
  return true;
}

// Return whether the switch of a flag is on, or null if it has none. The switch of a plain boolean
// is its value. The switch of a definition is its field `state`.
export function isSwitchedOn(draft) {
  if (!draft.isPlain) return draft.isEnabled;
  return draft.type === "boolean" ? draft.variants[0].typed.boolean === "true" : null;
}

// Return the text of a flag with its switch in the other position.
export function switched(text) {
  const draft = readFlag(text);
  if (draft.isPlain) return String(!isSwitchedOn(draft));
  return writeFlag({ ...draft, isEnabled: !draft.isEnabled });
}

// `variant.typed` has a text for each type, so that trying another type loses nothing.
export function jsonOfVariant(variant, type) {
  const typed = variant.typed[type];
  if (type === "text") return JSON.stringify(typed);
  if (type === "number") parseNumber(typed.trim());
  else parseTyped(typed);
  if (typeOf(typed) !== type) throw new Error("enter an object or a list, or choose another type");
  return jsonTokens(typed).join("");
}

// Return the JSON of each field that the form edits, or undefined if the field is omitted.
function writtenFields(draft) {
  const variants = new Map();
  for (const [index, variant] of draft.variants.entries()) {
    inPlace(draft.isPlain ? "the value" : `variant ${index + 1}`, () => {
      if (!variant.name) throw new Error("enter a name");
      if (variants.has(variant.name)) throw new Error("another variant has the same name");
      variants.set(variant.name, jsonOfVariant(variant, draft.type));
    });
  }
  return new Map([
    ["state", JSON.stringify(draft.isEnabled ? "ENABLED" : "DISABLED")],
    ["variants", objectOf(variants)],
    ["defaultVariant", JSON.stringify(draft.defaultVariant?.name)],
    ["targeting", JSON.stringify(writeRules(draft))],
    ["description", JSON.stringify(draft.description || undefined)],
  ]);
}

function typeOf(json) {
  const type = typeof JSON.parse(json);
  return { string: "text", object: "json" }[type] ?? type;
}

// Return the JSON text of each field of an object, by name. JSON.parse would put the name "1"
// before "2", wherever they stand.
function fieldsOf(json) {
  const fields = new Map();
  if (!json.trimStart().startsWith("{")) return fields;
  let depth = 0;
  let tokens = [];
  for (const token of jsonTokens(json).slice(1)) {
    if (depth === 0 && (token === "," || token === "}")) {
      fields.set(parseExact(tokens[0]), tokens.slice(2).join(""));
      tokens = [];
      continue;
    }
    if (token === "{" || token === "[") depth++;
    if (token === "}" || token === "]") depth--;
    tokens.push(token);
  }
  return fields;
}

function objectOf(fields) {
  const present = [...fields].filter(([, json]) => json !== undefined);
  return `{${present.map(([name, json]) => `${JSON.stringify(name)}:${json}`).join(",")}}`;
}
