// Shows the checkout of one user, and follows each change of the flag.
// Open index.html#url=NODE&token=TOKEN&user=NAME. A real page has the first two in its code.

import { OFREPWebProvider } from "@openfeature/ofrep-web-provider";
import { OpenFeature, ProviderEvents } from "@openfeature/web-sdk";

const given = new URLSearchParams(location.hash.slice(1));
const { url, token, user = "guest" } = Object.fromEntries(given);
const provider = new OFREPWebProvider({
  baseUrl: `${url}/flags/features`,
  headers: [["Authorization", `Bearer ${token}`]],
});
const flags = OpenFeature.getClient();
const heading = document.querySelector("h1");

function show() {
  const isNew = flags.getBooleanValue("new-checkout", false);
  heading.textContent = `${user} gets the ${isNew ? "new" : "old"} checkout`;
}

flags.addHandler(ProviderEvents.ConfigurationChanged, show);
OpenFeature.setProviderAndWait(provider, { targetingKey: user }).then(show, (error) => {
  heading.textContent = `${error.message} Check the token, and cors_origins of the node.`;
});
addEventListener("hashchange", () => location.reload());
