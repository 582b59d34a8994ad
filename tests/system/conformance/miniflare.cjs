// Runs the Worker in Miniflare with remote namespaces:
// node miniflare.cjs NODE_MODULES FOLDER PORT DATE '{"NEAR": "http://...", ...}'
const { readFileSync } = require("node:fs");
const { join } = require("node:path");

const [modules, folder, port, compatibilityDate, urls] = process.argv.slice(2);
const { Miniflare } = require(join(modules, "miniflare-4"));

const module_ = (name) => ({
  type: "ESModule",
  path: name,
  contents: readFileSync(join(folder, name), "utf-8"),
});

const miniflare = new Miniflare({
  host: "127.0.0.1",
  port: Number(port),
  cf: false, // or Miniflare downloads an example of `request.cf`
  compatibilityDate,
  modules: [module_("probe.js"), module_("cases.js")],
  kvNamespaces: Object.fromEntries(
    Object.entries(JSON.parse(urls)).map(([name, url]) => [
      name,
      { id: name, remoteProxyConnectionString: new URL(url) },
    ]),
  ),
});

// The program ends when its standard input is closed.
process.stdin.resume();
process.stdin.on("end", async () => {
  await miniflare.dispose();
  process.exit(0);
});
