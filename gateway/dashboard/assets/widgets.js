// The elements that several views share. A tone is "ok", "info", "warning", "critical" or "neutral". Each has its own
// icon, so that colour is never the only sign of a state.

import { classes, h, redraw } from "./dom.js";
import { sentence } from "./format.js";

const CIRCLE = "M8 1.75a6.25 6.25 0 1 0 0 12.5a6.25 6.25 0 0 0 0-12.5z";
const ICONS = {
  ok: `${CIRCLE}M5.4 8.2l1.8 1.8l3.4-3.8`,
  info: `${CIRCLE}M8 7.5V11M8 5v.1`,
  warning: "M8 2l6.5 11.5h-13zM8 6.6v3M8 11.5v.1",
  critical: "M5.4 1.75h5.2l3.65 3.65v5.2l-3.65 3.65H5.4L1.75 10.6V5.4zM6 6l4 4M10 6l-4 4",
  neutral: `${CIRCLE}M5.5 8h5`,
  check: "M3.5 8.5l3 3l6-7",
  cross: "M4.5 4.5l7 7M11.5 4.5l-7 7",
  arrow: "M3 8h10M9 4l4 4l-4 4",
  leader: "M8 2.5l1.7 3.6l3.9.5l-2.9 2.7l.8 3.9L8 11.3l-3.5 1.9l.8-3.9l-2.9-2.7l3.9-.5z",
  theme: `${CIRCLE}M8 2v12M8 5h5M8 8h6M8 11h5`,
};

/** A table with more rows than this gets a filter. */
const UNFILTERED_ROWS_MAX = 10;

export function icon(name) {
  const props = { class: `icon icon-${name}`, viewBox: "0 0 16 16", "aria-hidden": true };
  return h("svg", props, h("path", { d: ICONS[name] }));
}

export function badge(tone, text, iconName = tone) {
  return h("span", { class: `badge ${tone}` }, icon(iconName), text);
}

export function button(text, onclick, props) {
  return h("button", { type: "button", onclick, ...props }, text);
}

/** A titled section. `note` follows the title, and `tools` are at the other end of its line. */
export function card({ id, title, note, tools }, ...body) {
  return h(
    "section",
    { key: id, id, class: "card", "aria-labelledby": `${id}-title` },
    h(
      "div",
      { class: "card-head" },
      h("h2", { id: `${id}-title` }, title),
      note && h("span", { class: "muted" }, note),
      tools && h("div", { class: "tools" }, tools),
    ),
    body,
  );
}

/** Says why there is nothing to show, and what would change that. */
export function empty(title, hint) {
  return h("div", { class: "empty" }, h("strong", null, title), hint && h("p", null, prose(hint)));
}

export function callout(tone, message) {
  return h("div", { class: `callout ${tone}` }, icon(tone), h("p", null, prose(sentence(message))));
}

/** A callout that screen readers announce. */
export function errorBox(message, ...actions) {
  const text = h("p", null, prose(sentence(message)));
  return h("div", { class: "callout critical", role: "alert" }, icon("critical"), text, actions);
}

/** Renders a message in which commands are in backticks. */
export function prose(text) {
  return text.split(/`([^`]+)`/).map((part, i) => (i % 2 ? h("code", null, part) : part));
}

/** A bar that is filled to `percent`. */
export function bar(percent, label, tone = "info") {
  const props = { class: `bar ${tone}`, role: "progressbar", "aria-label": label };
  const fill = h("span", { style: { width: `${percent ?? 0}%` } });
  return h("span", { ...props, "aria-valuenow": percent == null ? null : Math.round(percent) }, fill);
}

/** A sequence of phases, of which the one at index `current` is in progress. */
export function phases(names, current) {
  const phase = (name, i) =>
    h(
      "li",
      { class: classes(i < current && "done"), "aria-current": i === current ? "step" : null },
      h("span", { class: "phase-mark" }, i < current && icon("check")),
      name,
    );
  return h("ol", { class: "phases" }, names.map(phase));
}

/** Labelled figures, from `[label, value]` pairs. A pair that is false is left out. */
export function facts(pairs) {
  const fact = ([label, value]) => h("div", { key: label }, h("dt", null, label), h("dd", null, value));
  return h("dl", { class: "facts" }, pairs.filter(Boolean).map(fact));
}

/** A row of buttons of which one is pressed. `choose` gets the name of the one that the user presses. */
export function choice(label, names, chosen, choose) {
  const press = (name) => () => {
    choose(name);
    redraw();
  };
  const option = (name) => button(name, press(name), { "aria-pressed": name === chosen });
  return h("div", { class: "choice", role: "group", "aria-label": label }, names.map(option));
}

/** A text field that selects the rows of a long table. */
export class Filter {
  text = "";

  constructor(label) {
    this.label = label;
  }

  /** Returns the field, unless `rows` are few enough to do without. */
  field(rows) {
    const oninput = (event) => {
      this.text = event.target.value;
      redraw();
    };
    const props = { type: "search", placeholder: "Filter", "aria-label": this.label, value: this.text, oninput };
    return (rows.length > UNFILTERED_ROWS_MAX || this.text !== "") && h("input", props);
  }

  /** Returns the rows in whose description the text occurs. */
  apply(rows, describe) {
    const text = this.text.trim().toLowerCase();
    return rows.filter((row) => describe(row).toLowerCase().includes(text));
  }
}

/** Sorts rows with a `status.tone` so that the worst come first. Other rows keep their order. */
export function worstFirst(rows) {
  const rank = (row) => ({ critical: 0, warning: 1 })[row.status.tone] ?? 2;
  return rows.toSorted((a, b) => rank(a) - rank(b));
}

/**
 * A table that scrolls if it is long. A column has a `title`, a function `cell` of the row, and optionally a `class`:
 * "number" aligns it to the right, and "wide" hides it on a narrow screen. A column that is false is left out.
 */
export function table(label, allColumns, rows, keyOf) {
  if (rows.length === 0) return empty("Nothing matches the filter");
  const columns = allColumns.filter(Boolean);
  const heading = (column) => h("th", { scope: "col", class: column.class }, h("span", null, column.title));
  const cells = (row) => columns.map((column) => h("td", { class: column.class }, column.cell(row)));
  return h(
    "div",
    { key: "table", class: "scroll", tabindex: 0, role: "group", "aria-label": label },
    h(
      "table",
      null,
      h("thead", null, h("tr", null, columns.map(heading))),
      h(
        "tbody",
        null,
        rows.map((row) => h("tr", { key: keyOf(row) }, cells(row))),
      ),
    ),
  );
}
