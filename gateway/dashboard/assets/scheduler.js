// What the scheduler moves or is about to move, and why.

import { h } from "./dom.js";
import { count, groupName, sentence } from "./format.js";
import { badge, card, prose } from "./widgets.js";

/** A new cluster or a lost node can change the replicas of many groups. */
const CHANGES_SHOWN_MAX = 8;

/** The reason for each cause of a replica change, given the nodes that lose a replica. */
const REASONS = {
  requested: () => "an operator requested it",
  drain: (node) => `${node} is being drained`,
  lost: (node) => `the replica on ${node} is lost`,
  zone: () => "two replicas share a zone",
  rollback: () => "an earlier change is being rolled back",
  wiped: (node) => `${node} has a new disk`,
  balance: (node) => `${node} has more replicas or a fuller disk than other nodes`,
  resize: () => "the group has more or fewer replicas than it should",
  space: (node) => `${node} is short of disk space`,
};

function describeChange({ gid, cause, adding, removing }) {
  const from = `node ${removing.join(" and ")}`;
  const action = !adding
    ? `removes its replica from ${from}`
    : removing.length === 0 || removing.includes(adding)
      ? `gets a new replica on node ${adding}`
      : `moves a replica from ${from} to node ${adding}`;
  return `${groupName(gid)} ${action}, because ${REASONS[cause]?.(from) ?? `of the cause ${cause}`}`;
}

export function scheduler({ scheduler }) {
  const { replica_changes: changes, balancing, shard_balancing, shard_balancing_is_manual } = scheduler;
  const hidden = changes.length - CHANGES_SHOWN_MAX;
  const item = (tone, label, text) => h("li", null, badge(tone, label), h("p", null, prose(sentence(text))));
  const items = [
    shard_balancing && item("info", shard_balancing_is_manual ? "Suggestion" : "Shards", shard_balancing),
    ...changes.slice(0, CHANGES_SHOWN_MAX).map((change) => item("info", "Replicas", describeChange(change))),
    hidden > 0 && item("info", "Replicas", `${count(hidden)} more changes are not shown`),
    balancing && item("neutral", "Next", balancing),
  ].filter(Boolean);
  return items.length > 0 && card({ id: "scheduler", title: "Scheduler" }, h("ul", { class: "reasons" }, items));
}
