// One condition of a rule: an attribute, an operator and values. Turns it into JsonLogic, and back.
//
// Keeps true: reading is the exact inverse of writing. `readCondition` writes each candidate, and
// takes the one that gives the same JSON. Without such a candidate, the condition stays JSON.

import { jsonProblem, jsonTokens, parseExact } from "../keys/values.js";

export const AS_JSON = "json"; // the operator of a condition that the form cannot express

const VERSION = /^[vV]?(\d+(\.\d+)?|\d+\.\d+\.\d+([-+][\w.+-]+)?)$/;
// A value in quotes, or all up to the next comma or line end.
const VALUE = /("(?:[^"\\]|\\.)*")(?=[^\S\n]*(?:[,\n]|$))|[^,\s][^,\n]*/g;

export const joined = (word, tests) => (tests.length === 1 ? tests[0] : { [word]: tests });
const anyOf = (name) => (variable, values) =>
  joined("or", values.map((value) => ({ [name]: [variable, value] })));
const allOf = (name) => (variable, values) =>
  joined("and", values.map((value) => ({ [name]: [variable, value] })));
const listed = (variable, values) => ({ in: [variable, values] });
const containing = (variable, values) =>
  joined("or", values.map((value) => ({ in: [value, variable] })));
const against = (name, constant) => (variable) => ({ [name]: [variable, constant] });
const negated = (spell) => [
  (variable, values) => ({ "!": spell(variable, values) }),
  (variable, values) => ({ "!": [spell(variable, values)] }),
];

const IS = [listed, anyOf("==="), anyOf("==")];
const IS_NOT = [...negated(listed), allOf("!=="), allOf("!=")];

// JsonLogic compares a missing attribute as 0. So "age is below 18" first asks for an age.
function comparison(name, words, acceptsZero) {
  const bare = anyOf(name);
  const guarded = (variable, values) => {
    const test = bare(variable, values);
    return acceptsZero(numberOf(values[0])) ? { and: [{ "!==": [variable, null] }, test] } : test;
  };
  const acceptsMissing = (spell, [value]) => spell === bare && acceptsZero(numberOf(value));
  return { kind: "number", words, spellings: [guarded, bare], hasOneValue: true, acceptsMissing };
}

function version(name, words) {
  const spell = (variable, [value]) => ({ sem_ver: [variable, name, value] });
  return { kind: "version", words, spellings: [spell], hasOneValue: true };
}

// `spellings` are the ways to write an operator. A new condition gets the first. One that was read
// keeps its own, because `==` converts types and `in` does not.
export const OPERATORS = {
  is: { kind: "text", words: "is", spellings: IS },
  is_not: { kind: "text", words: "is not", spellings: IS_NOT, isNegative: true },
  contains: { kind: "text", words: "contains", spellings: [containing] },
  lacks: {
    kind: "text",
    words: "does not contain",
    spellings: negated(containing),
    isNegative: true,
  },
  starts: { kind: "text", words: "starts with", spellings: [anyOf("starts_with")] },
  ends: { kind: "text", words: "ends with", spellings: [anyOf("ends_with")] },
  equals: {
    kind: "number",
    words: "equals",
    spellings: IS,
    acceptsMissing: (spell, values) => spell === IS.at(-1) && values.map(numberOf).includes(0),
  },
  differs: { kind: "number", words: "does not equal", spellings: IS_NOT, isNegative: true },
  below: comparison("<", "is below", (limit) => limit > 0),
  at_most: comparison("<=", "is at most", (limit) => limit >= 0),
  at_least: comparison(">=", "is at least", (limit) => limit <= 0),
  above: comparison(">", "is above", (limit) => limit < 0),
  version_is: version("=", "is version"),
  version_is_not: version("!=", "is not version"),
  version_below: version("<", "is below version"),
  version_at_most: version("<=", "is at most version"),
  version_at_least: version(">=", "is at least version"),
  version_above: version(">", "is above version"),
  same_major: version("^", "has the major version of"),
  same_minor: version("~", "has the minor version of"),
  is_true: {
    kind: "none",
    words: "is true",
    spellings: [against("===", true), against("==", true)],
  },
  is_false: { kind: "none", words: "is false", spellings: [against("===", false)] },
  truthy: { kind: "none", words: "is true or not empty", spellings: [(variable) => variable] },
  falsy: { kind: "none", words: "is false or empty", spellings: negated((variable) => variable) },
  present: { kind: "none", words: "is present", spellings: [against("!==", null)] },
  missing: { kind: "none", words: "is missing", spellings: [against("===", null)] },
};

// `values` and `json` are the texts in the form.
export function newCondition(fields = {}) {
  return { attribute: "", operator: "is", spelling: 0, values: "", json: "", ...fields };
}

export function readCondition(logic) {
  const { attributes, constants } = partsOf(logic);
  const wanted = JSON.stringify(logic);
  const asJson = newCondition({ operator: AS_JSON, json: spaced(wanted) });
  if (typeof attributes[0] !== "string") return asJson;
  const texts = constants.filter((constant) => typeof constant === "string");
  const numbers = constants.filter((found) => typeof found === "number" || JSON.isRawJSON(found));
  const valuesByKind = {
    text: texts.map(quoted).join(", "),
    number: numbers.map((number) => JSON.stringify(number)).join(", "),
    version: texts.at(-1) ?? "",
    none: "",
  };
  for (const [operator, { kind, spellings }] of Object.entries(OPERATORS)) {
    for (const spelling of spellings.keys()) {
      const values = valuesByKind[kind];
      const candidate = newCondition({ attribute: attributes[0], operator, spelling, values });
      if (jsonOfCondition(candidate) === wanted) return candidate;
    }
  }
  return asJson;
}

// Return the names of the attributes in a piece of JsonLogic, and its constants.
export function partsOf(logic, parts = { attributes: [], constants: [] }) {
  if (!isObject(logic) && !Array.isArray(logic)) {
    parts.constants.push(logic);
  } else if (Object.hasOwn(logic, "var")) {
    parts.attributes.push(logic.var);
  } else {
    for (const inner of Object.values(logic)) partsOf(inner, parts);
  }
  return parts;
}

// Throws an error that says what is missing or invalid.
export function writeCondition(condition) {
  if (condition.operator === AS_JSON) return parseTyped(condition.json);
  const attribute = condition.attribute.trim();
  if (!attribute) throw new Error("enter an attribute, such as `city`");
  const spell = OPERATORS[condition.operator].spellings[condition.spelling];
  return spell({ var: attribute }, valuesOf(condition));
}

// Return the JSON text of a condition, or null if it is incomplete.
export function jsonOfCondition(condition) {
  try {
    return JSON.stringify(writeCondition(condition));
  } catch {
    return null;
  }
}

export function valuesOf({ operator, values }) {
  const { kind, words, hasOneValue } = OPERATORS[operator];
  if (kind === "none") return [];
  const texts = [...values.matchAll(VALUE)].map(([whole, inQuotes]) =>
    inQuotes ? parseTyped(inQuotes) : whole.trim(),
  );
  if (texts.length === 0) throw new Error("enter a value");
  if (hasOneValue && texts.length > 1) throw new Error(`"${words}" takes only one value`);
  if (kind === "version" && !VERSION.test(texts[0])) {
    throw new Error(`"${texts[0]}" is not a version, such as 2.1.0`);
  }
  return kind === "number" ? texts.map(parseNumber) : texts;
}

// Return the operator for numbers that a condition may mean, or null. A program that sends the
// number 42 does not match "is 42", but the trial does, because it sends a text.
export function operatorForNumbers(condition) {
  const other = { is: "equals", is_not: "differs" }[condition.operator];
  const isValid = other && jsonOfCondition({ ...condition, operator: other }) !== null;
  return isValid && condition.attribute.trim() !== "targetingKey" ? OPERATORS[other] : null;
}

// Put a value into quotes if it would not be read back as it is.
export function quoted(text) {
  return /^$|^\s|\s$|[,"\p{C}]/u.test(text) ? JSON.stringify(text) : text;
}

export function parseNumber(text) {
  if (!/^-?\d/.test(text) || jsonProblem(text)) {
    throw new Error(`"${text}" is not a number, such as 18 or 0.5`);
  }
  return parseExact(text);
}

export function parseTyped(text) {
  const problem = jsonProblem(text);
  if (problem) throw new Error(`the JSON is invalid: ${problem}`);
  return parseExact(text);
}

// Return JSON on one line that may break. With a line for each value, a short rule fills the form.
export function spaced(json) {
  const space = (token) => (token === "," || token === ":" ? `${token} ` : token);
  return jsonTokens(json).map(space).join("");
}

// Return whether a result of `parseExact` is a JSON object.
export function isObject(value) {
  return value instanceof Object && !Array.isArray(value); // an exact number has no prototype
}

function numberOf(exact) {
  return Number(JSON.stringify(exact));
}
