// Writes the configuration of the project in the current folder to a file, as wrangler sees it.
// Arguments: the folder of wrangler's package, the file, and the environment if there is one.
const [, , packageFolder, output, env] = process.argv;
const wrangler = require(packageFolder);

try {
  if (!wrangler.unstable_getVarsForDev) throw new Error("wrangler is too old; install version 4");
  // A framework redirects to the configuration that it has generated.
  const config = wrangler.unstable_readConfig(
    { env },
    { useRedirectIfAvailable: true, hideWarnings: true },
  );
  // The values in .dev.vars or .env. With `vars`, these files may also override variables.
  const { userConfigPath: path, vars, secrets } = config;
  const local = wrangler.unstable_getVarsForDev(path, undefined, vars, env, true, secrets);
  const devSecrets = Object.entries(local)
    .filter(([, found]) => found.type === "secret_text")
    .map(([name, found]) => [name, found.value]);
  const project = { config, devSecrets: Object.fromEntries(devSecrets) };
  require("node:fs").writeFileSync(output, JSON.stringify(project));
} catch (error) {
  const notes = (error.notes ?? []).map((note) => note.text);
  const place = error.location ? [`in ${error.location.file}:${error.location.line}`] : [];
  console.error([error.message, ...notes, ...place].join("\n"));
  process.exitCode = 1;
}
