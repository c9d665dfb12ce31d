// The table of etcd keyspaces, which only admins and monitoring users get.

import { h, memo } from "./dom.js";
import { bytes, compact, count } from "./format.js";
import { Filter, badge, bar, card, prose, table } from "./widgets.js";

const STATES = {
  ok: { tone: "ok", label: "OK" },
  nearly_full: { tone: "warning", label: "Nearly full" },
  full: { tone: "critical", label: "Full" },
};

const filter = new Filter("Filter the keyspaces");

function size({ name, state, bytes: used, live_bytes, quota_bytes }) {
  const tone = state === "ok" ? "neutral" : STATES[state].tone;
  const filled = bar(Math.min(100, (100 * used) / quota_bytes), `Use of the quota of ${name}`, tone);
  const title = `${bytes(live_bytes)} without history`;
  return h("span", { class: "disk", title }, filled, `${bytes(used)} of ${bytes(quota_bytes)}`);
}

export function keyspaces(overview) {
  return overview.keyspaces?.count > 0 && view(overview.keyspaces, filter.text);
}

const view = memo(({ count: total, keyspaces: rows }) => {
  const columns = [
    { title: "Keyspace", cell: ({ name }) => h("strong", null, name) },
    { title: "Status", cell: ({ state }) => badge(STATES[state].tone, STATES[state].label) },
    { title: "Keys", class: "number wide", cell: ({ keys }) => count(keys) },
    { title: "Reads/s", class: "number", cell: ({ reads_per_second }) => compact(reads_per_second) },
    { title: "Writes/s", class: "number", cell: ({ writes_per_second }) => compact(writes_per_second) },
    { title: "Watchers", class: "number wide", cell: ({ watchers }) => count(watchers) },
    { title: "Size", class: "indented", cell: size },
  ];
  const some = `the ${rows.length} largest and busiest of ${count(total)}; \`flotilla etcd list\` shows all`;
  const note = total > rows.length ? prose(some) : count(total);
  const shown = filter.apply(rows, ({ name }) => name);
  return card(
    { id: "keyspaces", title: "etcd keyspaces", note, tools: filter.field(rows) },
    table("Table of etcd keyspaces", columns, shown, ({ name }) => name),
  );
});
