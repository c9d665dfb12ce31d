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
 * notice. If it throws, the dialog stays open with what the user has typed, and shows the error and its `details`.
 * The options or an error may offer an `other` action, with its own `verb` and `run`.
 */
export function confirmAction(options) {
  current = options;
  patch(dialog, []);
  render(options, {});
  dialog.showModal();
}

function render(options, { busy = false, error }) {
  const { title, subject, text, fields, verb, danger } = options;
  const other = error?.other ?? options.other;
  const start = (form, run) => busy || submit(options, run, Object.fromEntries(new FormData(form)));
  const onsubmit = (event) => {
    event.preventDefault();
    start(event.target, options.run);
  };
  const runOther = ({ target: { form } }) => (other.ignoresFields || form.reportValidity()) && start(form, other.run);
  // In a textarea, Enter alone starts a line.
  const onkeydown = ({ key, ctrlKey, metaKey, target, currentTarget }) => {
    if (key === "Enter" && (ctrlKey || metaKey) && target.tagName === "TEXTAREA") currentTarget.requestSubmit();
  };
  const confirm = { type: "submit", class: danger ? "danger" : "primary", "aria-disabled": busy };
  const form = h(
    "form",
    { onsubmit, onkeydown },
    h("h2", { id: "dialog-title" }, title),
    subject,
    text && h("p", { class: "muted" }, prose(text)),
    fields,
    error && errorBox(error.message),
    error?.details,
    h(
      "div",
      { class: "buttons" },
      button("Close", () => dialog.close()),
      other && button(other.verb, runOther, { "aria-disabled": busy }),
      h("button", confirm, busy ? "Working…" : verb),
    ),
  );
  patch(dialog, [form]);
  if (error) dialog.querySelector("[role=alert]").scrollIntoView({ block: "nearest" });
}

async function submit(options, run, values) {
  // The user may close the dialog, and open another, while the request is in flight.
  const isOpen = () => dialog.open && current === options;
  render(options, { busy: true });
  try {
    const message = await run(values);
    if (isOpen()) dialog.close();
    notify("ok", message);
  } catch (error) {
    if (isOpen()) render(options, { error });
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
