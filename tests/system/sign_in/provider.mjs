// Runs oidc-provider over HTTPS. The argument is a JSON file with its settings; see provider.py.
// Only the page that asks for a name is ours, as the library demands of each deployment.

import { readFileSync } from "node:fs";
import { createServer } from "node:https";
import { createRequire } from "node:module";
import { text } from "node:stream/consumers";

const settings = JSON.parse(readFileSync(process.argv[2], "utf8"));
const { Provider } = await import(createRequire(`${process.cwd()}/`).resolve("oidc-provider"));
const { issuer, accounts } = settings;
const FORM = `<!doctype html><title>Provider</title><form method="post">
  <label>Account <input name="account"></label>
  <button>Continue</button> <button name="cancel">Cancel</button></form>`;

const provider = new Provider(issuer, {
  clients: settings.clients,
  jwks: { keys: settings.keys },
  claims: { email: ["email", "email_verified"], profile: ["name"], groups: ["groups"] },
  cookies: { keys: ["only for tests"] },
  features: { devInteractions: { enabled: false } },
  pkce: { required: () => true },
  findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub, ...accounts[sub] }) }),
});

async function interact(request, response) {
  const { params, prompt, session } = await provider.interactionDetails(request, response);
  const finish = (result) => provider.interactionFinished(request, response, result);
  if (prompt.name === "consent") {
    const grant = new provider.Grant({ accountId: session.accountId, clientId: params.client_id });
    grant.addOIDCScope(params.scope);
    return finish({ consent: { grantId: await grant.save() } });
  }
  if (request.method === "GET") return response.setHeader("Content-Type", "text/html").end(FORM);
  const form = new URLSearchParams(await text(request));
  if (!form.has("cancel")) return finish({ login: { accountId: form.get("account") } });
  return finish({ error: "access_denied", error_description: "the person has cancelled" });
}

const serve = provider.callback();
const pem = readFileSync(settings.certificate);
createServer({ key: pem, cert: pem }, (request, response) =>
  (request.url.startsWith("/interaction/") ? interact : serve)(request, response),
).listen(new URL(issuer).port, "127.0.0.1");
