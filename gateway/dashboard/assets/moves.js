// The shard moves in progress, and the shards that have arrived since the page was opened.

import { cancelMove } from "./actions.js";
import { h } from "./dom.js";
import { bytes, count, duration, groupName, time } from "./format.js";
import { bar, button, callout, card, empty, icon, phases } from "./widgets.js";

/** A Join or a Leave can move thousands of shards, of which only a few are copied at a time. */
const MOVES_SHOWN_MAX = 20;
const ARRIVALS_MAX = 4;
/** After a longer gap, as in a hidden tab, it is unknown when a shard arrived. */
const POLL_GAP_MS_MAX = 60_000;

/** The latest changes of owner, newest first. A small shard moves between two polls, and shows up only here. */
let arrivals = [];

export function recordArrivals(previous, overview) {
  if (overview.now_ms - previous.now_ms > POLL_GAP_MS_MAX) return;
  const owners = new Map(previous.shards.map(({ shard, owner }) => [shard, owner]));
  const arrived = overview.shards
    .map(({ shard, owner }) => ({ shard, from: owners.get(shard), to: owner, atMs: overview.now_ms }))
    .filter(({ from, to }) => from && to && from !== to);
  arrivals = [...arrived, ...arrivals].slice(0, ARRIVALS_MAX);
}

export function moves({ moves, admin }) {
  const hasStarted = (move) => move.bytes_done > 0 || Boolean(move.last_error);
  const shown = moves.toSorted((a, b) => hasStarted(b) - hasStarted(a)).slice(0, MOVES_SHOWN_MAX);
  const hidden = moves.length - shown.length;
  const hint = admin ? "To start one, select a shard and choose Move." : null;
  return card(
    { id: "moves", title: "Shard moves", note: moves.length > 0 && `${count(moves.length)} in progress` },
    moves.length + arrivals.length === 0
      ? empty("No shard is moving", hint)
      : h(
          "ul",
          { key: "list", class: "move-list", tabindex: 0, "aria-label": "Shard moves" },
          shown.map((move) => moveItem(move, admin)),
          hidden > 0 && h("li", { key: "hidden", class: "muted" }, `${count(hidden)} more are not shown.`),
          arrivals.map(arrivalItem),
        ),
  );
}

/** Returns the index of the move's phase: 0 for the copy, 1 for the handoff and 2 for the cleanup. */
function phaseOf({ source_phase, target_phase }) {
  if (target_phase === "GCing" || target_phase === "Serving") return 2;
  return source_phase === "Sealed" ? 1 : 0;
}

function moveItem(move, admin) {
  const { shard, bytes_done, bytes_remaining, bytes_per_second, eta_ms } = move;
  const phase = phaseOf(move);
  const side = (gid, name) => h("span", null, `${groupName(gid)} `, h("code", null, name || "unknown"));
  const copied =
    bytes_done > 0 ? `${bytes(bytes_done)} of ${bytes(bytes_done + bytes_remaining)}` : "Nothing copied yet";
  const left = eta_ms == null ? "" : ` · ${duration(Math.max(1000, eta_ms))} left`;
  const speed = `${bytes(bytes_per_second)}/s${left}`;
  const cancel = { class: "quiet", "aria-label": `Cancel the move of shard ${shard}` };
  return h(
    "li",
    { key: shard, class: "move" },
    h(
      "div",
      { class: "spread" },
      h("h3", null, `Shard ${shard}`),
      admin && phase < 2 && button("Cancel…", () => cancelMove(move), cancel),
    ),
    h("div", { class: "route" }, side(move.from, move.source_phase), icon("arrow"), side(move.to, move.target_phase)),
    phases(["Copy", "Handoff", "Cleanup"], phase),
    bar(phase === 2 ? 100 : move.percent, `Copy of shard ${shard}`),
    h(
      "div",
      { class: "spread muted" },
      h("span", null, phase === 2 ? `Group ${move.from} is deleting its copy` : copied),
      h("span", null, phase < 2 && bytes_per_second > 0 && speed),
    ),
    Boolean(move.last_error) && callout("warning", move.last_error),
  );
}

function arrivalItem({ shard, from, to, atMs }) {
  return h(
    "li",
    { key: `${shard}@${atMs}`, class: "arrival ok" },
    icon("ok"),
    h("span", null, `Shard ${shard} moved from group ${from} to ${to}`),
    h("time", { class: "muted" }, time(atMs)),
  );
}
