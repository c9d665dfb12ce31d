// The form that asks for a token on a secure cluster.

import { textField } from "./dialog.js";
import { h } from "./dom.js";
import { errorBox, prose } from "./widgets.js";

/** `refusal` says why the last token was refused, if one was. `signIn` gets the new token. */
export function login(refusal, signIn) {
  const onsubmit = (event) => {
    event.preventDefault();
    signIn(event.target.elements.token.value.trim());
  };
  // A header can hold only ASCII.
  const token = { name: "token", type: "password", required: true, autofocus: true, pattern: "\\s*[!-~]+\\s*" };
  return h(
    "form",
    { key: "login", id: "login", class: "card", onsubmit },
    h("h2", null, "Sign in"),
    h("p", { class: "muted" }, "This cluster is secure. The page keeps your token until you close the tab."),
    textField("Token", token),
    refusal && errorBox(refusal),
    h("button", { type: "submit", class: "primary" }, "Sign in"),
    h("p", { class: "muted" }, prose("An admin can create a user and its token with `flotilla user add NAME`.")),
  );
}
