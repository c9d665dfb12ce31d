// Runs jobs through BullMQ while its servers fail. It is used like rq_jobs.py.
// WORKER_OPTIONS may hold further options of the worker, as JSON.

const fs = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");

const [producer, consumer] = process.argv.slice(2, 4).map((at) => ({ connection: { url: `redis://${at}` } }));
const dir = process.argv[4];
const PRODUCERS = 8;
const WAITING_MAX = 32;

const record = (name, number) => fs.appendFileSync(`${dir}/${name}`, `${number}\n`);
const options = { ...consumer, concurrency: 16, ...JSON.parse(process.env.WORKER_OPTIONS ?? "{}") };
const queue = new Queue("jobs", producer);
const worker = new Worker("jobs", async (job) => record("finished", job.data), options);
[queue, worker].forEach((it) => it.on("error", (error) => console.error(error.message)));
let jobs = 0;

async function produce() {
  while (!fs.existsSync(`${dir}/stop`)) {
    try {
      while ((await queue.getWaitingCount()) >= WAITING_MAX) await sleep(100);
      record("acknowledged", (await queue.add("record", ++jobs)).data);
    } catch (error) {
      console.error(error.message);
      await sleep(100);
    }
  }
}

async function main() {
  await Promise.all(Array.from({ length: PRODUCERS }, produce));
  // BullMQ itself requeues a job whose worker lost the connection. The second time, it leaves that to an operator.
  let requeued = 0;
  while (await queue.getJobCountByTypes("waiting", "active", "failed")) {
    for (const job of await queue.getFailed()) await job.retry().then(() => requeued++);
    await sleep(200);
  }
  console.log(`${requeued} requeued`);
  process.exit(0);
}

main();
