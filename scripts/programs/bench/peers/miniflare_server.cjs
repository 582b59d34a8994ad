// Runs worker.js in Miniflare, with Miniflare's own KV:
// node miniflare_server.cjs NODE_MODULES PORT DIRECTORY
const { readFileSync } = require("node:fs");
const { join } = require("node:path");
const [modules, port, directory] = process.argv.slice(2);
const { Miniflare, convertV4MiniflareOptions } = require(join(modules, "miniflare"));

new Miniflare(convertV4MiniflareOptions({
  host: "127.0.0.1",
  port: Number(port),
  compatibilityDate: "2025-05-01",
  modules: true,
  kvNamespaces: ["KV"],
  resourcePersistencePath: directory,
  cf: false, // or Miniflare downloads an example of `request.cf`
  script: readFileSync(join(__dirname, "worker.js"), "utf-8"),
}));
