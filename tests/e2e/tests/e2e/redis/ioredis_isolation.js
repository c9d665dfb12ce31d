// Checks that a cluster client with default options leaves an isolated node. The argument is its host:port.
// The script prints "ready" once it uses the node. The end of its input says that the node is isolated.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { setTimeout: sleep } = require("node:timers/promises");
const Redis = require("ioredis");

const address = process.argv[2];
const [host, port] = address.split(":");
const cluster = new Redis.Cluster([{ host, port }]);
const report = (error) => console.error(error.message);
cluster.on("error", report);

async function write(key) {
  while ((await cluster.set(key, "value").catch(report)) !== "OK") await sleep(250);
}

async function main() {
  const key = "isolation";
  const slot = new Redis.Command("get", [key]).getSlot();
  await write(key);
  while (!cluster.slots[slot].includes(address)) {
    cluster.refreshSlotsCache();
    await sleep(250);
  }
  // The primary depends on the random cluster id, so make it the node that will be isolated.
  cluster.slots[slot] = [address];
  await write(key);
  console.log("ready");
  await once(process.stdin.resume(), "end");
  // One write may still pass while the fault takes effect.
  await write(key);
  await write(key);
  assert.notEqual(cluster.slots[slot][0], address);
  cluster.disconnect();
}

main();
