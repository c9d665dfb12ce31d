// Uses Flotilla through ioredis, as a plain and as a cluster client. The argument is a node's host:port.

const assert = require("node:assert/strict");
const Redis = require("ioredis");

const [host, port] = process.argv[2].split(":");
// A loaded host can stall for longer than ioredis's default timeouts.
const TIMEOUT_MS = 120_000;

/** Checks what both kinds of client can do. Keys with the same `tag` are in one slot. */
async function checkCommands(client, tag) {
  const [counter, text] = [`{${tag}}counter`, `{${tag}}text`];
  const bytes = Buffer.from([0, 255, 13, 10]);
  assert.equal(await client.set(text, bytes, "EX", 86_400, "NX"), "OK");
  assert.deepEqual(await client.getBuffer(text), bytes);
  await assert.rejects(client.incr(text), /not an integer/);
  const pipeline = client.pipeline().incr(counter).incrby(counter, 2).get(counter);
  assert.deepEqual(await pipeline.exec(), [[null, 1], [null, 3], [null, "3"]]);
  assert.deepEqual(await client.multi().incr(counter).del(text).exec(), [[null, 4], [null, 1]]);
  client.defineCommand("double", {
    numberOfKeys: 1,
    lua: "return redis.call('incrby', KEYS[1], redis.call('get', KEYS[1]))",
  });
  assert.deepEqual([await client.double(counter), await client.double(counter)], [8, 16]);

  const keys = Array.from({ length: 40 }, (_, n) => `${tag}:${n}`);
  await Promise.all(keys.map((key) => client.set(key, key)));
  assert.deepEqual(await Promise.all(keys.map((key) => client.get(key))), keys);
  const found = [];
  for (const node of client.isCluster ? client.nodes("master") : [client]) {
    for await (const page of node.scanStream({ match: `${tag}:*` })) found.push(...page);
  }
  assert.deepEqual(found.sort(), keys.sort());
}

async function main() {
  const plain = new Redis({ host, port, connectTimeout: TIMEOUT_MS });
  const cluster = new Redis.Cluster([{ host, port }], {
    slotsRefreshTimeout: TIMEOUT_MS,
    redisOptions: { connectTimeout: TIMEOUT_MS },
  });
  for (const client of [plain, cluster]) client.on("error", assert.ifError);
  await checkCommands(plain, "ioredis-plain");
  await checkCommands(cluster, "ioredis-cluster");

  await plain.watch("watched");
  await cluster.set("watched", "changed");
  assert.equal(await plain.multi().set("watched", "overwritten").exec(), null);
  assert.equal(await plain.get("watched"), "changed");
  assert.deepEqual([await plain.quit(), await cluster.quit()], ["OK", "OK"]);
  console.log("ioredis passed");
}

main();
