// The health of the cluster: the problems that the node has diagnosed, and the totals.

import { h, redraw } from "./dom.js";
import { bytes, compact, count, dateTime, duration, plural, sentence, time } from "./format.js";
import { isAvailable } from "./shard-map.js";
import { badge, button, errorBox, icon, prose } from "./widgets.js";

const COLLAPSED_PROBLEMS_MAX = 5;

let showsAllProblems = false;

function isOutsideCluster({ groups, problems }) {
  return groups.length === 0 && problems.some(({ kind }) => kind === "node_waiting");
}

/** Returns the tone and the name of the cluster's state. Outdated figures never count as healthy. */
export function clusterState(overview, isOutdated) {
  const { problems } = overview;
  if (isOutdated) return { tone: "neutral", label: "Unknown" };
  if (isOutsideCluster(overview)) return { tone: "warning", label: "No cluster" };
  if (problems.some(({ severity }) => severity === "critical")) return { tone: "critical", label: "Critical" };
  if (problems.some(({ advisory, in_progress }) => !advisory && !in_progress))
    return { tone: "warning", label: "Degraded" };
  if (problems.some(({ in_progress }) => in_progress)) return { tone: "info", label: "In progress" };
  return { tone: "ok", label: problems.some(({ kind }) => kind === "standby") ? "Standby" : "Healthy" };
}

/** Reports that polls fail. `overview` is the last one that arrived, if any. */
export function disconnected(error, overview) {
  const age = overview ? ` The figures below are from ${time(overview.now_ms)}.` : "";
  return errorBox(`${sentence(error.message)}${age} The page keeps trying, and every other node serves it too.`);
}

export function health(overview, isOutdated) {
  const { tone } = clusterState(overview, isOutdated);
  const config = overview.config == null ? "" : ` · config ${overview.config}`;
  return h(
    "section",
    { key: "health", id: "health", class: "card", "aria-labelledby": "health-title" },
    h(
      "div",
      { class: `verdict ${tone}` },
      icon(tone),
      h("h2", { id: "health-title" }, headline(tone, overview)),
      h("span", { class: "muted wide", title: overview.cluster }, `Cluster ${overview.cluster.slice(0, 8)}${config}`),
    ),
    problemList(overview),
    totals(overview),
  );
}

function headline(tone, overview) {
  const { problems } = overview;
  if (tone === "neutral") return "The cluster's health is unknown";
  if (isOutsideCluster(overview)) return "This node is not part of a cluster";
  if (tone === "ok") return "The cluster is healthy";
  if (tone === "info") return "A routine operation is in progress";
  const critical = problems.filter(({ severity }) => severity === "critical").length;
  const warnings = problems.filter(({ in_progress }) => !in_progress).length - critical;
  const parts = [critical > 0 && plural(critical, "critical problem"), warnings > 0 && plural(warnings, "warning")];
  return `The cluster has ${parts.filter(Boolean).join(" and ")}`;
}

/** Keeps one lost quorum for each set of missing nodes, and leaves out the problems that it explains. */
function withoutConsequences(problems) {
  const outages = problems.filter(({ kind }) => kind === "no_quorum");
  const explains = (outage, { kind, nodes, groups }) =>
    (kind === "node_unreachable" && outage.nodes.includes(nodes[0])) ||
    (kind === "shards_unserved" && groups.length > 0 && groups.every((gid) => outage.groups.includes(gid)));
  return problems.filter((item) =>
    item.kind === "no_quorum"
      ? item === outages.findLast(({ nodes }) => String(nodes) === String(item.nodes))
      : !outages.some((outage) => explains(outage, item)),
  );
}

function problemList({ problems, now_ms }) {
  if (problems.length === 0) return null;
  const sorted = problems.toSorted((a, b) => (b.severity === "critical") - (a.severity === "critical"));
  const collapsed = withoutConsequences(sorted).slice(0, COLLAPSED_PROBLEMS_MAX);
  const shown = showsAllProblems ? sorted : collapsed;
  const toggle = () => {
    showsAllProblems = !showsAllProblems;
    redraw();
  };
  const toggleText = showsAllProblems ? "Show fewer" : `Show all ${problems.length} problems`;
  return h(
    "div",
    { class: "problems" },
    h(
      "ul",
      null,
      shown.map((item) => problem(item, now_ms)),
    ),
    problems.length > collapsed.length && button(toggleText, toggle, { class: "quiet" }),
  );
}

function problemBadge({ severity, advisory, in_progress }) {
  if (in_progress) return badge("info", "Routine");
  return badge(severity, severity === "critical" ? "Critical" : advisory ? "Advisory" : "Warning");
}

function problem({ kind, message, next_step, since_ms, ...urgency }, nowMs) {
  return h(
    "li",
    { "data-kind": kind },
    problemBadge(urgency),
    h(
      "div",
      null,
      h("p", null, prose(sentence(message))),
      next_step && h("p", { class: "muted" }, prose(sentence(next_step))),
    ),
    since_ms != null &&
      h("span", { class: "muted since", title: `Since ${dateTime(since_ms)}` }, `for ${duration(nowMs - since_ms)}`),
  );
}

function totals({ nodes, groups, shards, traffic }) {
  const sum = (field) => shards.reduce((total, shard) => total + (shard[field] ?? 0), 0);
  const latest = traffic.at(-1);
  // A group of which no replica is reachable reports no config, and its data is missing from the sums.
  const atLeast = groups.some(({ gid, config }) => gid !== 0 && config == null) && h("small", null, "at least ");
  return h(
    "dl",
    { class: "totals" },
    share("Nodes up", nodes, (node) => node.reachable, "warning"),
    share("Groups with quorum", groups, (group) => group.has_quorum || group.electing, "critical"),
    share("Shards served", shards, isAvailable, "critical"),
    total("Keys", [atLeast, sum("keys") < 1e7 ? count(sum("keys")) : compact(sum("keys"))]),
    total("Data", [atLeast, bytes(sum("bytes"))]),
    total("Requests per second", count(latest && latest.reads_per_second + latest.writes_per_second)),
  );
}

function total(label, value, tone) {
  return h("div", null, h("dt", null, label), h("dd", { class: tone }, value));
}

/** Shows how many of `items` are good, in `tone` unless all are. */
function share(label, items, isGood, tone) {
  if (items.length === 0) return total(label, count(null));
  const good = items.filter(isGood).length;
  const isShort = good < items.length;
  const value = [count(good), h("small", null, ` of ${count(items.length)}`), isShort && icon(tone)];
  return total(label, value, isShort ? tone : null);
}
