// Reads [rules, contexts] from stdin. For each rule and context, prints the results of flagd's
// interpreter and of its generated code: the name of a variant, null, or false for an error.

const { readFileSync } = require("node:fs");
const { FeatureFlag } = require("@openfeature/flagd-core");

const quiet = { debug() {}, info() {}, warn() {}, error() {} };
const [rules, contexts] = JSON.parse(readFileSync(0, "utf8"));
Error.stackTraceLimit = 0;

function resultOf(flag, context) {
  const { reason, errorMessage } = flag.evaluate(context);
  // The flag has no variants, so the error names the result.
  return reason === "DEFAULT" ? null : (/^Variant '(.*)' not/s.exec(errorMessage)?.[1] ?? false);
}

const results = rules.map((targeting) => {
  const definition = { state: "ENABLED", variants: {}, targeting };
  const flags = [true, false].map(
    (mode) => new FeatureFlag("k", definition, quiet, { disableDynamicCodeGeneration: mode }),
  );
  return contexts.map((context) => flags.map((flag) => resultOf(flag, context)));
});
console.log(JSON.stringify(results));
