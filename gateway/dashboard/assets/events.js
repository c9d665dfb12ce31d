// The recent events of all nodes.

import { h } from "./dom.js";
import { dateTime, sentence, time } from "./format.js";
import { Filter, badge, card, choice, empty, prose, table } from "./widgets.js";

const RECENT_EVENTS_MAX = 5;
const NODES_NAMED_MAX = 3;
/** Equal messages within this time report the same event. */
const SAME_EVENT_MS = 3000;
const LEVELS = { INFO: ["neutral", "Info", "info"], WARN: ["warning", "Warning"], ERROR: ["critical", "Error"] };

const COLUMNS = [
  {
    title: "Time",
    class: "tight",
    cell: ({ at_ms }) => h("time", { class: "muted", title: dateTime(at_ms) }, time(at_ms)),
  },
  { title: "Level", class: "tight", cell: ({ level }) => badge(...(LEVELS[level] ?? LEVELS.INFO)) },
  { title: "Logged by", class: "tight", cell: reporters },
  { title: "Message", class: "message", cell: ({ message }) => prose(sentence(message)) },
  { title: "Event", class: "tight wide", cell: ({ event }) => h("code", null, event) },
];

const filter = new Filter("Filter the events");
let levels = "All";

/**
 * Makes one row of the reports that several nodes give of one event, such as an election. A row has the time and the
 * key of its first report, so it stays in place when further reports arrive.
 */
function merge(events) {
  const rows = [];
  const latest = new Map();
  for (const { node, ...event } of events.toReversed()) {
    const row = latest.get(event.message);
    if (row && event.at_ms - row.at_ms <= SAME_EVENT_MS) {
      row.nodes = [...new Set([...row.nodes, node])].sort((a, b) => a - b);
    } else {
      rows.push({ ...event, nodes: [node] });
      latest.set(event.message, rows.at(-1));
    }
  }
  return rows.reverse();
}

function reporters({ nodes }) {
  const all = `Node${nodes.length > 1 ? "s" : ""} ${nodes.join(", ")}`;
  return nodes.length > NODES_NAMED_MAX ? h("span", { title: all }, `${nodes.length} nodes`) : all;
}

function eventTable(rows) {
  return table("Table of events", COLUMNS, rows, ({ at_ms, message }) => `${at_ms} ${message}`);
}

/** The newest events, for the overview. */
export function recentEvents({ events }) {
  if (!events?.length) return null;
  const head = { id: "recent-events", title: "Recent events", tools: h("a", { href: "#events" }, "All events") };
  return card(head, eventTable(merge(events).slice(0, RECENT_EVENTS_MAX)));
}

export function events({ events }) {
  const head = { id: "event-list", title: "Events", note: "Newest first" };
  if (events == null) return card(head, empty("Only admins can see events", "Sign in with the token of an admin."));
  if (events.length === 0) {
    return card(head, empty("There are no events yet", "Elections, shard moves, snapshots and outages appear here."));
  }
  const rows = merge(events).filter(({ level }) => levels === "All" || level !== "INFO");
  const tools = [
    filter.field(events),
    choice("Levels", ["All", "Warnings and errors"], levels, (name) => (levels = name)),
  ];
  return card(
    { ...head, tools },
    eventTable(filter.apply(rows, (row) => `node ${row.nodes.join(" node ")} ${row.event} ${row.message}`)),
  );
}
