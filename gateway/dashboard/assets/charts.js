// The throughput and latency of the whole cluster. The lines are SVG that stretches to any width, and the labels are
// HTML, so nothing has to be measured. Pointing at one chart shows the figures of that moment in all of them.

import { h, redraw } from "./dom.js";
import { compact, duration, latency, time } from "./format.js";
import { card } from "./widgets.js";

const MINUTE_MS = 60_000;
const WINDOW_MINUTES_MAX = 5;
/** A line is interrupted between samples that are further apart than this. */
const GAP_MS = 7000;

const latencySeries = (operation) => [
  { name: "p50", field: `${operation}_p50_ms`, class: "p50 filled" },
  { name: "p99", field: `${operation}_p99_ms`, class: "p99" },
];

const CHARTS = [
  {
    id: "throughput",
    title: "Requests per second",
    format: compact,
    nothing: "No samples yet",
    series: [
      { name: "Reads", field: "reads_per_second", class: "reads filled" },
      { name: "Writes", field: "writes_per_second", class: "writes" },
      { name: "Errors", field: "errors_per_second", class: "errors dashed", hidesZero: true },
    ],
  },
  {
    id: "read-latency",
    title: "Read latency",
    format: latency,
    nothing: "No reads",
    series: latencySeries("read"),
  },
  {
    id: "write-latency",
    title: "Write latency",
    format: latency,
    nothing: "No writes",
    series: latencySeries("write"),
  },
];

/** Where the pointer is, from 0 at the left edge of a chart to 1 at the right, or null. */
let pointer = null;

export function charts({ traffic, now_ms }) {
  const endMs = traffic.at(-1)?.at_ms ?? now_ms;
  const minutes = Math.ceil((endMs - (traffic[0]?.at_ms ?? endMs)) / MINUTE_MS);
  const spanMs = Math.min(Math.max(minutes, 1), WINDOW_MINUTES_MAX) * MINUTE_MS;
  const samples = traffic
    .map((sample) => ({ ...sample, x: 1 - (endMs - sample.at_ms) / spanMs }))
    .filter(({ x }) => x >= 0);
  const distance = (sample) => Math.abs(sample.x - (pointer ?? 1));
  const shown = samples.reduce((best, sample) => (distance(sample) < distance(best) ? sample : best), samples[0]);
  return h(
    "div",
    { key: "charts", class: "charts" },
    CHARTS.map((spec) => chart(spec, samples, shown, spanMs)),
  );
}

function chart({ id, title, format, nothing, series }, samples, shown, spanMs) {
  const values = samples.flatMap((sample) => series.map(({ field }) => sample[field])).filter((value) => value != null);
  const peak = Math.max(0, ...values);
  const top = axisTop(peak);
  const isPointing = pointer !== null && shown !== undefined;
  const summary = `${title} in the last ${duration(spanMs)}. The highest value is ${format(peak)}.`;
  const legend = (line) =>
    h(
      "li",
      null,
      h("span", { class: `stroke ${line.class}` }),
      line.name,
      h("strong", null, format(shown?.[line.field])),
    );
  const yLabel = (value) => h("span", null, value > 0 ? values.length > 0 && format(value) : "0");
  return card(
    { id, title, tools: isPointing && h("span", { class: "muted" }, time(shown.at_ms)) },
    h("ul", { class: "legend" }, series.map(legend)),
    h(
      "div",
      { class: "chart", role: "img", "aria-label": values.length > 0 ? summary : nothing },
      h("div", { class: "y-axis" }, [top, top / 2, 0].map(yLabel)),
      h(
        "div",
        { class: "plot", onpointermove: point, onpointerleave: point },
        h(
          "svg",
          { viewBox: "0 0 100 100", preserveAspectRatio: "none" },
          h("path", { class: "grid", d: "M0 0H100M0 50H100M0 100H100" }),
          series.map((line) => plot(line, samples, top)).reverse(),
          isPointing && h("path", { class: "cursor", d: `M${shown.x * 100} 0V100` }),
        ),
        values.length === 0 && h("span", { class: "muted" }, nothing),
      ),
      h(
        "div",
        { class: "x-axis" },
        [`${duration(spanMs)} ago`, "now"].map((text) => h("span", null, text)),
      ),
    ),
  );
}

function point(event) {
  const { left, width } = event.currentTarget.getBoundingClientRect();
  pointer = event.type === "pointerleave" ? null : (event.clientX - left) / width;
  redraw();
}

/** Returns a round number of at least `peak`, whose half is round too. */
function axisTop(peak) {
  if (peak === 0) return 1;
  const magnitude = 10 ** Math.floor(Math.log10(peak));
  return magnitude * ([1, 2, 3, 4, 6, 8].find((step) => step * magnitude >= peak) ?? 10);
}

function plot(line, samples, top) {
  const runs = [];
  let previous;
  const isDrawn = !line.hidesZero || samples.some((sample) => sample[line.field] > 0);
  for (const sample of samples.filter((sample) => isDrawn && sample[line.field] != null)) {
    if (!previous || sample.at_ms - previous.at_ms > GAP_MS) runs.push([]);
    runs.at(-1).push([sample.x * 100, 100 - (sample[line.field] / top) * 100].map((value) => value.toFixed(2)));
    previous = sample;
  }
  // With "h0", a run of one sample is drawn as a dot.
  const outline = (run) => `M${run.join("L")}h0`;
  const area = (run) => `${outline(run)}V100H${run[0][0]}z`;
  return h(
    "g",
    { class: line.class },
    h("path", { class: "area", d: runs.map(area).join("") }),
    h("path", { class: "line", d: runs.map(outline).join("") }),
  );
}
