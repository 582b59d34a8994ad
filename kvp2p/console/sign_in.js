// The page that asks for a token.

import { el, fill } from "./dom.js";
import { problemArea } from "./problems.js";
import { signIn } from "./session.js";
import { field, input } from "./widgets.js";

const HINT =
  "`kvp2p init` prints the first token, and `kvp2p token create` makes more. " +
  "The browser forgets it when you close this tab.";

export function signInPage(root, reason, onSignedIn) {
  const problem = problemArea();
  const token = input({ type: "password", required: true, placeholder: "kv_…", class: "mono" });
  const onsubmit = (event) => {
    event.preventDefault();
    problem.clear();
    signIn(token.value.trim()).then(onSignedIn, problem.show);
  };
  const form = el(
    "form.sign-in.content",
    { onsubmit },
    el("img", { src: "icon.svg", alt: "" }),
    el("h1", {}, "Sign in to kvp2p"),
    field("Token", token, HINT),
    problem.element,
    el("button.primary", {}, "Sign in"),
  );
  fill(root, form);
  if (reason) problem.show(new Error(reason));
  token.focus();
}
