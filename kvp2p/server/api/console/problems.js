// Explains errors in words, with what to do.

import { el, patch } from "./dom.js";
import { sentence } from "./format.js";
import { noticeEndOfToken, session } from "./session.js";
import { withCode } from "./widgets.js";

// A place for one error. Screen readers announce it when it appears.
export function problemArea() {
  const element = el("div.problem", { role: "alert" });
  return {
    element,
    clear: () => element.replaceChildren(),
    show(error) {
      if (error.name === "AbortError") return; // the person has left the page
      noticeEndOfToken(error);
      patch(element, explain(error));
    },
  };
}

function explain(error) {
  if (error.code === "unreachable") return dataPortUnreachable();
  const warning = error.applied === "unknown" && "The change may or may not have been applied. ";
  return el("p", {}, warning, withCode(sentence(error.message)));
}

// Browsers do not tell a page why a connection has failed. So list the possible reasons.
function dataPortUnreachable() {
  const { dataUrl } = session;
  const port = new URL(dataUrl).port || "443";
  const link = el("a", { href: `${dataUrl}/healthz`, target: "_blank" }, `${dataUrl}/healthz`);
  const certificate =
    "If the browser warns of the certificate, let it trust the file `ca.pem` from the directory " +
    "of any node.";
  const tunnel =
    "If nothing answers, check that the node runs, and that firewalls let this port through. " +
    `An SSH tunnel must forward it too: \`-L ${port}:localhost:${port}\`.`;
  const origin =
    `If the node answers there, add \`"${location.origin}"\` to \`cors_origins\` under ` +
    "`[http]` in its `kvp2p.toml`, and restart it.";
  const reasons = [location.protocol === "https:" && certificate, tunnel, origin].filter(Boolean);
  return [
    el("p", {}, el("strong", {}, "This browser cannot reach the data port, where the keys are.")),
    el("p", {}, "To find the reason, open ", link, "."),
    el("ul", {}, reasons.map((text) => el("li", {}, withCode(text)))),
  ];
}
