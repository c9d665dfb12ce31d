// Uses BullMQ, unchanged and with its default settings. The arguments are those of features.py.

const assert = require("node:assert/strict");
const { FlowProducer, Queue, QueueEvents, Worker } = require("bullmq");
const { Cluster } = require("ioredis");

const [producer, consumer] = process.argv.slice(2).map((at) => ({ connection: { url: `redis://${at}` } }));

// A cluster client also connects to its first node, under the worker's name, if that is not its primary.
async function checkWorkersOfClusterClients() {
  const clusters = process.argv.slice(2).map((at) => new Cluster([`redis://${at}`], { slotsRefreshTimeout: 120_000 }));
  const workers = clusters.map((connection) => new Worker("{cluster}", async () => {}, { connection }));
  const queues = [{ connection: clusters[0] }, producer].map((options) => new Queue("{cluster}", options));
  await Promise.all(workers.map((worker) => worker.waitUntilReady()));
  for (const queue of queues) assert.equal((await queue.getWorkers()).length, workers.length);
  await Promise.all([...workers, ...queues].map((it) => it.close()));
  clusters.forEach((cluster) => cluster.disconnect());
}

async function main() {
  await checkWorkersOfClusterClients();
  const queue = new Queue("features", producer);
  const events = new QueueEvents("features", producer);
  const flows = new FlowProducer(producer);
  await events.waitUntilReady();
  const finish = async (job) => (await job).waitUntilFinished(events);
  const order = [];
  const ticked = Promise.withResolvers();
  const handlers = {
    note: (job) => order.push(job.data),
    double: (job) => job.updateProgress(50).then(() => 2 * job.data),
    flaky: (job) => job.attemptsMade || assert.fail("as planned"),
    sum: async (job) => Object.values(await job.getChildrenValues()).reduce((a, b) => a + b),
    tick: (job) => job.opts.repeat.count > 1 && ticked.resolve(),
  };

  const notes = await queue.addBulk([3, 1, 2].map((n) => ({ name: "note", data: n, opts: { priority: n } })));
  const worker = new Worker("features", async (job) => handlers[job.name](job), consumer);
  await Promise.all(notes.map(finish));
  assert.deepEqual(order, [1, 2, 3]);
  assert.equal(await finish(queue.add("double", 4, { delay: 300 })), 8);
  assert.equal(await finish(queue.add("flaky", 0, { attempts: 2, backoff: 100 })), 1);
  await assert.rejects(finish(queue.add("flaky", 0)), /as planned/);
  const children = [1, 2, 3].map((data) => ({ name: "double", queueName: "features", data }));
  assert.equal(await finish((await flows.add({ name: "sum", queueName: "features", children })).job), 12);

  await queue.pause();
  const held = await queue.add("double", 5, { deduplication: { id: "once" } });
  assert.equal((await queue.add("double", 6, { deduplication: { id: "once" } })).id, held.id);
  await queue.resume();
  assert.equal(await finish(held), 10);
  assert.deepEqual(await queue.getJobCounts("completed", "failed"), { completed: 10, failed: 1 });

  await queue.upsertJobScheduler("tick", { every: 500 });
  await ticked.promise;
  await worker.close();
  assert.equal((await queue.clean(0, 100, "failed")).length, 1);
  await queue.obliterate({ force: true });
  assert.deepEqual(await queue.getJobs(), []);
  await Promise.all([queue, events, flows].map((it) => it.close()));
  console.log("BullMQ passed");
}

main();
