// Runs the Worker in Miniflare 4 or 5 with remote namespaces:
// node miniflare.cjs PACKAGE FOLDER PORT DATE '{"NEAR": "http://...", ...}'
const { readFileSync } = require("node:fs");
const { join } = require("node:path");

const [package_, folder, port, compatibilityDate, urls] = process.argv.slice(2);
const { Miniflare, convertV4MiniflareOptions = (options) => options } = require(package_);

const module_ = (name) => ({
  type: "ESModule",
  path: join(folder, name),
  contents: readFileSync(join(folder, name), "utf-8"),
});

const options = {
  host: "127.0.0.1",
  port: Number(port),
  cf: false, // or Miniflare downloads an example of `request.cf`
  compatibilityDate,
  modulesRoot: folder,
  modules: [module_("probe.js"), module_("cases.js")],
  kvNamespaces: Object.fromEntries(
    Object.entries(JSON.parse(urls)).map(([name, url]) => [
      name,
      { id: name, remoteProxyConnectionString: new URL(url) },
    ]),
  ),
};
const miniflare = new Miniflare(convertV4MiniflareOptions(options));

// The program ends when its standard input is closed.
process.stdin.resume();
process.stdin.on("end", async () => {
  await miniflare.dispose();
  process.exit(0);
});
