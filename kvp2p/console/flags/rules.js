// The `targeting` of a flag as ordered rules, and back.
//
// A rule is {match, conditions, result}; `match` is "and" or "or". `otherwise` is the result if
// no rule matches. The `kind` of a result is "default", "variant", "split" or "json".
// A result refers to the object of a variant, so it follows when the variant gets another name.
// Keeps true: a condition or a result that was not edited is written as it was read.

import { AS_JSON, isObject, joined, parseTyped, partsOf } from "./conditions.js";
import { readCondition, spaced, writeCondition } from "./conditions.js";
import { totalOf } from "./shares.js";

// What a split by an attribute hashes. The first way is for new splits. With the flag's key, each
// flag chooses other users. Without the `if`, all users who lack the attribute would get one share.
const FLAG_KEY = { var: "$flagd.flagKey" };
const HASHED = [
  (variable) => ({ if: [variable, { cat: [FLAG_KEY, variable] }] }),
  (variable) => ({ cat: [FLAG_KEY, variable] }),
  (variable) => variable,
];

// `by` is the attribute of a split, or "" for the targeting key. `spelling` is an index of HASHED.
export function newResult(kind, fields = {}) {
  return { kind, variant: null, shares: [], by: "", spelling: 0, json: "", ...fields };
}

export function readRules(targeting, variants) {
  const rules = [];
  let rest = Object.keys(targeting ?? {}).length > 0 ? targeting : null;
  for (let chain; (chain = argumentsOf(rest, "if")); ) {
    for (let at = 0; at + 1 < chain.length; at += 2) {
      rules.push({ ...readConditions(chain[at]), result: readResult(chain[at + 1], variants) });
    }
    rest = chain.length % 2 ? chain.at(-1) : null; // it may be another `if`
  }
  return { rules, otherwise: readResult(rest, variants) };
}

// Return the `targeting`, or undefined if the flag needs none. Errors name the rule.
export function writeRules({ rules, otherwise }) {
  const chain = rules.flatMap(({ match, conditions, result }, index) =>
    inPlace(`rule ${index + 1}`, () => [
      joined(match, conditions.map(writeCondition)),
      writeResult(result),
    ]),
  );
  const last = inPlace("everyone else", () => writeResult(otherwise));
  if (last === null) return chain.length > 0 ? { if: chain } : undefined;
  return chain.length === 0 && isObject(last) ? last : { if: [...chain, last] };
}

// Run `work`, and begin the message of its error with the place in the form.
export function inPlace(place, work) {
  try {
    return work();
  } catch (error) {
    throw new Error(`${place}: ${error.message}`, { cause: error });
  }
}

function argumentsOf(logic, operator) {
  return Array.isArray(logic?.[operator]) && Object.keys(logic).length === 1 && logic[operator];
}

function readConditions(logic) {
  const whole = readCondition(logic);
  const match = ["and", "or"].find((word) => argumentsOf(logic, word).length > 1);
  if (whole.operator !== AS_JSON || !match) return { match: "and", conditions: [whole] };
  return { match, conditions: logic[match].map(readCondition) };
}

function readResult(logic, variants) {
  const named = (name) => variants.find((variant) => variant.name === name);
  if (logic === null) return newResult("default");
  if (named(logic)) return newResult("variant", { variant: named(logic) });
  return readSplit(logic, named) ?? newResult("json", { json: spaced(JSON.stringify(logic)) });
}

function readSplit(logic, named) {
  const given = argumentsOf(logic, "fractional") || [];
  const shares = given
    .filter(Array.isArray)
    .map(([name, weight]) => ({ variant: named(name), weight, wasRead: true }));
  const isPlain = ({ variant, weight }) => variant && Number.isInteger(weight) && weight >= 0;
  if (!shares.every(isPlain) || totalOf(shares) === 0) return null;
  const by = String(partsOf(given[0]).attributes.at(-1) ?? "");
  return HASHED.map((_, spelling) => newResult("split", { shares, by, spelling })).find(
    (candidate) => JSON.stringify(writeResult(candidate)) === JSON.stringify(logic),
  );
}

export function writeResult({ kind, variant, shares, by, spelling, json }) {
  if (kind === "default") return null;
  if (kind === "variant") return variant.name;
  if (kind === "json") return parseTyped(json);
  const hashed = by.trim() ? [HASHED[spelling]({ var: by.trim() })] : [];
  const written = shares.filter(({ weight, wasRead }) => weight > 0 || wasRead);
  return { fractional: [...hashed, ...written.map((share) => [share.variant.name, share.weight])] };
}
