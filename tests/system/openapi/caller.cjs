// Makes calls with the generated client for TypeScript, after tsc has compiled it.
// test_generated_clients.py describes its lines.

const { readFileSync } = require("node:fs");
const { createInterface } = require("node:readline");
const kv = require(`${process.cwd()}/compiled`);

const { KVP2P_URL: basePath, KVP2P_TOKEN: accessToken } = process.env;
const configuration = new kv.Configuration({ basePath, accessToken });
const plain = (name) => name.toLowerCase().replaceAll("_", "");

function method(wanted) {
  for (const Api of [kv.KeysApi, kv.NodeApi, kv.AdminApi]) {
    const name = Object.getOwnPropertyNames(Api.prototype).find((name) => plain(name) === wanted);
    if (name) return Api.prototype[name].bind(new Api(configuration));
  }
  throw new Error(`unknown method ${wanted}`);
}

async function firstEvent(response) {
  let text = "";
  for await (const part of response.body.pipeThrough(new TextDecoderStream())) {
    const found = /^data: (.*)\n/m.exec((text += part));
    if (found) return found[1];
  }
}

function decodedAs(model, status, body) {
  return { status, body, result: kv[`${model}ToJSON`](kv[`${model}FromJSON`](JSON.parse(body))) };
}

async function perform(call) {
  const given = { ...Object.fromEntries(call.path), ...call.arguments };
  if (given.body) given.body = new Blob([readFileSync(given.body)]);
  if (call.takes) {
    const [json, decode] = [given[plain(call.takes)], kv[`${call.takes}FromJSON`]];
    given[plain(call.takes)] = Array.isArray(json) ? json.map(decode) : decode(json);
  }
  const parameters = new Proxy({}, { get: (_, name) => given[plain(name)] });
  let response;
  try {
    response = await method(`${call.operation}raw`)(parameters);
  } catch (error) {
    if (!error.response) throw error;
    return decodedAs("Failure", error.response.status, await error.response.text());
  }
  const { status } = response.raw;
  if (given.watch) return decodedAs("WatchData", status, await firstEvent(response.raw));
  const [body, value] = [await response.raw.clone().text(), await response.value()];
  if (value instanceof Blob) return { status, body, result: await value.text() };
  return { status, body, result: call.returns ? kv[`${call.returns}ToJSON`](value) : value };
}

(async () => {
  for await (const line of createInterface({ input: process.stdin })) {
    console.log(JSON.stringify(await perform(JSON.parse(line))));
  }
})();
