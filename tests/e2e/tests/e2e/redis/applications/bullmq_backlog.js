// Lets BullMQ remove thousands of jobs, which it does in one script. The argument is a server's host:port.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { Queue, Worker } = require("bullmq");
const Redis = require("ioredis");

const JOBS = 4000;
const options = { connection: { url: `redis://${process.argv[2]}` } };
const redis = new Redis(options.connection.url);

// Returns a queue with jobs that were added an hour ago. Running them through BullMQ would take much longer.
async function fill(name, state) {
  const queue = new Queue(name, options);
  const time = Date.now() - 3_600_000;
  const ids = Array.from({ length: JOBS }, (_, n) => `old${n}`);
  const pipeline = redis.pipeline();
  for (const id of ids) pipeline.hset(queue.toKey(id), { name: "job", data: "{}", opts: "{}", timestamp: time });
  if (state === "wait") pipeline.lpush(queue.toKey(state), ids);
  else pipeline.zadd(queue.toKey(state), ...ids.flatMap((id, n) => [time + n, id]));
  for (const [error] of await pipeline.exec()) assert.ifError(error);
  assert.equal(await queue.getJobCountByTypes(state), JOBS);
  return queue;
}

async function checkRetention(name, removeOnComplete, kept) {
  const queue = await fill(name, "completed");
  let runs = 0;
  const worker = new Worker(name, async () => ++runs, options);
  worker.on("failed", (_, error) => worker.emit("error", error));
  await Promise.all([once(worker, "completed"), queue.add("job", {}, { attempts: 3, removeOnComplete })]);
  assert.equal(runs, 1);
  assert.deepEqual(await queue.getJobCounts("completed", "failed"), { completed: kept, failed: 0 });
  assert.equal(await redis.exists(queue.toKey("old0")), 0);
}

async function checkDrain() {
  const queue = await fill("drain", "wait");
  await queue.drain();
  assert.equal(await redis.exists(queue.toKey("wait"), queue.toKey("old0"), queue.toKey(`old${JOBS - 1}`)), 0);
}

async function main() {
  const fail = (name) => (error) => {
    console.error(`${name}:`, error);
    process.exitCode = 1;
  };
  // BullMQ 5.58 has no such limit, and later versions have one of 1000 jobs by default.
  await checkRetention("age", { age: 45, limit: JOBS }, 1).catch(fail("age"));
  await checkRetention("count", { count: 100 }, 100).catch(fail("count"));
  await checkDrain().catch(fail("drain"));
  process.exit();
}

main();
