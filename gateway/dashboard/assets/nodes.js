// The table of nodes.

import { drain, undrain } from "./actions.js";
import { h, memo } from "./dom.js";
import { bytes, count, duration } from "./format.js";
import { Filter, badge, bar, button, card, table, worstFirst } from "./widgets.js";

/** From this use on, balancing moves no shards to the groups that a node leads. */
const BUSY_CPU_PERCENT = 90;

const filter = new Filter("Filter the nodes");

function statusOf(node) {
  if (!node.reachable) return { tone: "critical", label: "Unreachable" };
  if (node.disk_state === "full") return { tone: "critical", label: "Disk full" };
  if (node.disk_state === "low") return { tone: "warning", label: "Low on disk" };
  return node.draining ? { tone: "info", label: "Draining" } : { tone: "ok", label: "Up" };
}

function cpu({ cpu_percent: percent }) {
  if (percent == null) return count(null);
  const text = percent >= BUSY_CPU_PERCENT ? badge("warning", `${percent}%`) : `${percent}%`;
  return h("span", { class: "cpu", title: "Of the CPUs that the node may use" }, text);
}

function disk({ node, disk_free_bytes: free, disk_total_bytes: total, disk_state }) {
  if (!total) return bytes(null);
  const tone = { low: "warning", full: "critical" }[disk_state] ?? "neutral";
  const used = bar(100 * (1 - free / total), `Disk usage of node ${node}`, tone);
  return h("span", { class: "disk", title: `${bytes(free)} of ${bytes(total)} are free` }, used, `${bytes(free)} free`);
}

function action(node, isPossible) {
  const [verb, run] = node.draining ? ["Undrain", undrain] : ["Drain", drain];
  return button(`${verb}…`, () => isPossible && run(node), {
    class: "quiet",
    title: isPossible ? null : "The controller has no quorum",
    "aria-label": `${verb} node ${node.node}`,
    "aria-disabled": !isPossible,
  });
}

export function nodes(overview) {
  return view(overview, filter.text);
}

const view = memo(({ nodes, groups, admin }) => {
  const hasController = groups.some(({ gid, has_quorum }) => gid === 0 && has_quorum);
  const rows = worstFirst(nodes.map((node) => ({ ...node, status: statusOf(node) })));
  const columns = [
    { title: "Node", cell: ({ node }) => h("strong", null, `Node ${node}`) },
    { title: "Status", cell: ({ status, error }) => h("span", { title: error }, badge(status.tone, status.label)) },
    { title: "Address", class: "wide", cell: ({ address }) => address },
    nodes.some(({ zone }) => zone) && { title: "Zone", class: "wide", cell: ({ zone }) => zone || count(null) },
    { title: "Version", class: "widest", cell: ({ version }) => version ?? count(null) },
    { title: "Uptime", class: "number wide", cell: ({ uptime_ms }) => duration(uptime_ms) },
    { title: "Replicas", class: "number", cell: ({ replicas }) => count(replicas) },
    { title: "Leaders", class: "number", cell: ({ leaders }) => count(leaders) },
    { title: "Requests/s", class: "number wide", cell: ({ requests_per_second }) => count(requests_per_second) },
    { title: "CPU", class: "number", cell: cpu },
    { title: "Memory", class: "number wide", cell: ({ memory_bytes }) => bytes(memory_bytes) },
    { title: "Storage", class: "number wide", cell: ({ storage_bytes }) => bytes(storage_bytes) },
    { title: "Disk", class: "indented wide", cell: disk },
    admin && { title: "Actions", class: "actions", cell: (node) => action(node, hasController) },
  ];
  const describe = (row) =>
    `node ${row.node} ${row.status.label} ${row.address} ${row.zone ?? ""} ${row.version ?? ""}`;
  return card(
    { id: "nodes", title: "Nodes", note: count(nodes.length), tools: filter.field(rows) },
    table("Table of nodes", columns, filter.apply(rows, describe), ({ node }) => node),
  );
});
