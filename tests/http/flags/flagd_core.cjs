// Reads [[key, flag, context], ...] from stdin, and prints the answers of flagd's own evaluator.

const { readFileSync } = require("node:fs");
const { FlagdCore } = require("@openfeature/flagd-core");

const quiet = { debug() {}, info() {}, warn() {}, error() {} };
const cases = JSON.parse(readFileSync(0, "utf8"));
// Its interpreter is the reference. The code that it generates fails on `0 < reduce(...)`.
const core = new FlagdCore(undefined, quiet, { disableDynamicCodeGeneration: true });
core.setConfigurations(JSON.stringify({ flags: Object.fromEntries(cases) }));
const answers = cases.map(([key, flag, context]) =>
  core.resolve(typeof Object.values(flag.variants)[0], key, undefined, context),
);
console.log(JSON.stringify(answers));
