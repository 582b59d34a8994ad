// Writes the configuration of the project in the current folder to a file, as wrangler sees it.
// Arguments: the folder of wrangler's package, the file, and the environment if there is one.
const [, , packageFolder, output, env] = process.argv;
const fs = require("node:fs");
const wrangler = require(packageFolder);

// The values in .dev.vars or .env. With `vars`, these files may also override variables.
function devSecretsOf({ userConfigPath: path, vars, secrets }) {
  if (!wrangler.unstable_getVarsForDev) {
    const file = [`.dev.vars.${env}`, ".dev.vars"].find((name) => fs.existsSync(name));
    return file ? require("node:util").parseEnv(fs.readFileSync(file, "utf8")) : {};
  }
  const local = wrangler.unstable_getVarsForDev(path, undefined, vars, env, true, secrets);
  // An older wrangler, such as 4.62, returns plain values instead of bindings.
  const found = Object.entries(local)
    .filter(([name, item]) => item !== vars[name])
    .map(([name, item]) => [name, item.type === "secret_text" ? item.value : item]);
  return Object.fromEntries(found.filter(([, value]) => typeof value === "string"));
}

try {
  // A framework redirects to the configuration that it has generated.
  const config = wrangler.unstable_readConfig(
    { env },
    { useRedirectIfAvailable: true, hideWarnings: true },
  );
  fs.writeFileSync(output, JSON.stringify({ config, devSecrets: devSecretsOf(config) }));
} catch (error) {
  const notes = (error.notes ?? []).map((note) => note.text);
  const place = error.location ? [`in ${error.location.file}:${error.location.line}`] : [];
  console.error([error.message, ...notes, ...place].join("\n"));
  process.exitCode = 1;
}
