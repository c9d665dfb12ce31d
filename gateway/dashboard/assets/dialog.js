// The confirmation dialog, and the notice that reports the result of a confirmed action.

import { h, patch } from "./dom.js";
import { button, callout, errorBox, prose } from "./widgets.js";

const NOTICE_MS = 8000;

const dialog = document.getElementById("dialog");
const notice = document.getElementById("notice");
let noticeTimer;
/** The options of the newest dialog. */
let current;

/**
 * Asks the user to confirm an action. `run` gets the values of `fields` by name, and returns a sentence for the
 * notice. If it throws, the dialog stays open and shows the error.
 */
export function confirmAction(options) {
  current = options;
  patch(dialog, []);
  render(options, {});
  dialog.showModal();
}

function render(options, { busy = false, error }) {
  const { title, text, fields, verb, danger } = options;
  const onsubmit = (event) => {
    event.preventDefault();
    if (!busy) submit(options, Object.fromEntries(new FormData(event.target)));
  };
  const confirm = { type: "submit", class: danger ? "danger" : "primary", "aria-disabled": busy };
  const form = h(
    "form",
    { onsubmit },
    h("h2", { id: "dialog-title" }, title),
    h("p", { class: "muted" }, prose(text)),
    fields,
    error && errorBox(error),
    h(
      "div",
      { class: "buttons" },
      button("Close", () => dialog.close()),
      h("button", confirm, busy ? "Working…" : verb),
    ),
  );
  patch(dialog, [form]);
}

async function submit(options, values) {
  // The user may close the dialog, and open another, while the request is in flight.
  const isOpen = () => dialog.open && current === options;
  render(options, { busy: true });
  try {
    const message = await options.run(values);
    if (isOpen()) dialog.close();
    notify("ok", message);
  } catch (error) {
    if (isOpen()) render(options, { error: error.message });
    else notify("critical", error.message);
  }
}

function notify(tone, message) {
  patch(notice, [callout(tone, message)]);
  clearTimeout(noticeTimer);
  noticeTimer = setTimeout(() => patch(notice, []), NOTICE_MS);
}

export function textField(label, props) {
  return h("label", { class: "field" }, label, h("input", { autocomplete: "off", spellcheck: "false", ...props }));
}

/** A list of `[value, text]` options, of which the first is selected. */
export function selectField(label, name, options) {
  const items = options.map(([value, text]) => h("option", { value }, text));
  return h("label", { class: "field" }, label, h("select", { name, required: true }, items));
}
