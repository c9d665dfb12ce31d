// The table of Raft groups, with the role and the lag of each replica.

import { leaderCandidates, transferLeader } from "./actions.js";
import { h, memo } from "./dom.js";
import { bytes, capitalize, compact, count, duration, groupName } from "./format.js";
import { Filter, badge, button, card, empty, icon, table, worstFirst } from "./widgets.js";

/** Under load, every follower is a few entries behind. */
const NOTABLE_LAG = 1000;

const filter = new Filter("Filter the groups");

const isDown = ({ role }) => role === "unreachable" || role === "stopped";

/** `isRoutine` says whether a routine operation explains the group's missing replicas or its freeze. */
function statusOf(group, isRoutine) {
  if (group.electing) return { tone: "info", label: "Electing" };
  if (!group.has_quorum) return { tone: "critical", label: "No quorum" };
  if (group.leader == null) return { tone: "warning", label: "Leader unreachable" };
  if (group.fenced) return { tone: "critical", label: "Fenced" };
  if (group.frozen) return { tone: isRoutine ? "info" : "warning", label: "Frozen" };
  const isExpected = ({ role }) => role === "stopped" && (isRoutine || group.changing);
  if (group.replicas.some((replica) => isDown(replica) && !isExpected(replica)))
    return { tone: "warning", label: "Replica down" };
  if (group.changing) return { tone: "info", label: "Changing replicas" };
  return group.state === "live" ? { tone: "ok", label: "Available" } : { tone: "info", label: capitalize(group.state) };
}

function replicaChip(replica) {
  const { node, role, lag } = replica;
  const [style, mark] = isDown(replica)
    ? ["down", icon("cross")]
    : role === "leader"
      ? ["leader", icon("leader")]
      : ["", null];
  const description = `Node ${node}: ${role}` + (lag ? `, ${count(lag)} entries behind` : "");
  const remark = lag >= NOTABLE_LAG ? `${compact(lag)} behind` : !style && role !== "follower" && role;
  const note = remark && h("small", null, remark);
  return h("span", { key: node, class: `chip ${style}`, role: "img", title: description }, mark, node, note);
}

/** Shows by how many log entries the slowest replica trails the leader. */
function largestLag({ leader, replicas }) {
  if (leader == null) return count(null);
  // A leader knows only the lag of the replicas that have answered it in its term.
  const silent = replicas.find(({ lag }) => lag == null);
  if (silent) return h("span", { title: `Node ${silent.node} has not answered this leader` }, "unknown");
  return count(Math.max(0, ...replicas.map(({ lag }) => lag)));
}

/** Shows for how long the oldest prepared transaction has held its locks. */
function oldestLock({ intents, oldest_intent: oldest }) {
  if (!oldest) return count(null);
  const title = `Shard ${oldest.shard}, primary shard ${oldest.primary}; ${count(intents)} prepared in this group`;
  const age = oldest.age_ms < 1000 ? `${oldest.age_ms} ms` : duration(oldest.age_ms);
  return h("span", { title }, oldest.age_ms == null ? "unknown age" : age);
}

function action(group) {
  const isPossible = leaderCandidates(group).length > 0;
  const text = ["Transfer", h("span", { class: "wide" }, " leader"), "…"];
  return button(text, () => isPossible && transferLeader(group), {
    class: "quiet",
    "aria-label": `Transfer leader of ${groupName(group.gid).toLowerCase()}`,
    "aria-disabled": !isPossible,
  });
}

export function groups(overview) {
  return view(overview, filter.text);
}

const view = memo(({ groups, shards, problems, admin }) => {
  const head = { id: "groups", title: "Groups" };
  if (groups.length === 0) return card(head, empty("No groups are known", "The problems above say why."));
  const routine = new Set(problems.filter(({ in_progress }) => in_progress).flatMap(({ groups }) => groups));
  const rows = worstFirst(groups.map((group) => ({ ...group, status: statusOf(group, routine.has(group.gid)) })));
  // The controller has no config and no data. That of a group of which no replica is reachable is unknown.
  const data = (field, format) => (group) => format(group.config == null ? null : group[field]);
  const columns = [
    { title: "Group", cell: ({ gid }) => h("strong", null, groupName(gid)) },
    { title: "Status", cell: ({ status }) => badge(status.tone, status.label) },
    { title: "Leader", class: "wide", cell: ({ leader }) => (leader == null ? count(null) : `Node ${leader}`) },
    {
      title: "Replicas on nodes",
      cell: ({ replicas }) =>
        h("span", { class: "chips" }, replicas.toSorted((a, b) => a.node - b.node).map(replicaChip)),
    },
    { title: "Lag (entries)", class: "number wide", cell: largestLag },
    { title: "Term", class: "number wide", cell: ({ term }) => count(term) },
    {
      title: "Shards",
      class: "number",
      cell: (group) => count(group.gid !== 0 && shards.length > 0 ? group.owned_shards : null),
    },
    { title: "Keys", class: "number wide", cell: data("keys", count) },
    { title: "Size", class: "number wide", cell: data("bytes", bytes) },
    { title: "Oldest lock", class: "number wide", cell: oldestLock },
    admin && { title: "Actions", class: "actions", cell: action },
  ];
  const describe = (row) =>
    [groupName(row.gid), row.status.label, ...row.replicas.map(({ node }) => `node ${node}`)].join(" ");
  return card(
    { ...head, note: count(groups.length), tools: filter.field(rows) },
    table("Table of groups", columns, filter.apply(rows, describe), ({ gid }) => gid),
  );
});
