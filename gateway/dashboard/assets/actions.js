// What an admin can change. Each action says what will happen and asks for confirmation. The views offer actions only
// to admins, and the node checks the role again.

import { requestJson } from "./api.js";
import { confirmAction, selectField, textField } from "./dialog.js";
import { bytes, groupName, plural } from "./format.js";

async function post(path, json) {
  return (await requestJson("POST", path, { json })).message;
}

/** Returns the groups to which `shard` can move, the one with the fewest shards first. */
export function moveTargets(shard, groups) {
  const others = groups.filter((group) => group.gid !== 0 && group.gid !== shard.owner);
  return others.sort((a, b) => b.has_quorum - a.has_quorum || a.shards - b.shards);
}

export function moveShard(shard, groups) {
  const describe = (group) =>
    `${groupName(group.gid)} (${group.has_quorum ? plural(group.shards, "shard") : "no quorum"})`;
  const options = moveTargets(shard, groups).map((group) => [group.gid, describe(group)]);
  confirmAction({
    title: `Move shard ${shard.shard}?`,
    text:
      `${groupName(shard.owner)} keeps serving the shard while the target copies its ${bytes(shard.bytes)}. ` +
      "Requests for it pause briefly at the handoff.",
    fields: selectField("Target group", "gid", options),
    verb: "Move shard",
    run: ({ gid }) => post("/api/move", { shard: shard.shard, gid: Number(gid) }),
  });
}

export function cancelMove({ shard, from }) {
  confirmAction({
    title: `Cancel the move of shard ${shard}?`,
    text: `The shard stays in group ${from}. After the handoff, a second move returns it there.`,
    verb: "Cancel move",
    danger: true,
    run: () => post("/api/cancel-move", { shard }),
  });
}

/** Returns the replicas that can take over the leadership of `group`. */
export function leaderCandidates(group) {
  return group.leader == null ? [] : group.replicas.filter((replica) => replica.role === "follower");
}

export function transferLeader(group) {
  const options = leaderCandidates(group).map(({ node }) => [node, `Node ${node}`]);
  confirmAction({
    title: `Transfer the leadership of ${group.gid === 0 ? "the controller" : `group ${group.gid}`}?`,
    text: `Node ${group.leader} leads it now. Requests pause briefly, and leader balancing may move it again later.`,
    fields: selectField("New leader", "node", options),
    verb: "Transfer leader",
    run: ({ node }) => post("/api/transfer-leader", { gid: group.gid, node: Number(node) }),
  });
}

export function drain({ node }) {
  confirmAction({
    title: `Drain node ${node}?`,
    text:
      "The scheduler moves all of its replicas to other nodes, which copies their data. Each group needs a node " +
      "that does not host it yet. You do not need to drain a node to restart it.",
    verb: "Drain node",
    danger: true,
    run: () => post("/api/drain", { node, drain: true }),
  });
}

export function undrain({ node }) {
  confirmAction({
    title: `Stop draining node ${node}?`,
    text: "The node may host replicas again.",
    verb: "Undrain node",
    run: () => post("/api/drain", { node, drain: false }),
  });
}

export function startBackup() {
  confirmAction({
    title: "Back up the cluster?",
    text: "A backup freezes the cluster for part of its run: reads continue, but writes and shard moves do not.",
    fields: [
      textField("Target URL", { name: "target", required: true, placeholder: "s3://bucket/prefix or file:///path" }),
      textField("Name of the nodes' credentials file (optional)", { name: "credentials" }),
      selectField("Writes resume when", "freeze_until", [
        ["pinned", "Every group has a checkpoint (pinned)"],
        ["dumped", "The files are on the nodes' disks (dumped)"],
        ["done", "The backup is complete (done)"],
      ]),
    ],
    verb: "Start backup",
    run: async (json) => `Backup ${(await requestJson("POST", "/api/cloud-migration", { json })).id} has started.`,
  });
}

export function cancelBackup() {
  confirmAction({
    title: "Cancel the running backup?",
    text: "The cluster accepts writes again, and deletes the files that the backup has written so far.",
    verb: "Cancel backup",
    danger: true,
    run: async () => {
      const cancelled = await requestJson("PUT", "/api/cloud-migration/cancel");
      return cancelled > 0 ? "The backup is cancelled." : "The backup had already ended.";
    },
  });
}
