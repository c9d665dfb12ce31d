// @ts-check
// The caller of the rows bullmq-*. Its arguments are the queue's name, the number of workers, and the addresses.
// For each line of its input, it adds jobs for that many seconds, waits until all are completed, and prints their number.

const readline = require("node:readline");
const { Queue, Worker } = require("bullmq");

const [name, count, ...addresses] = process.argv.slice(1);

/** @param {number} index */
function options(index) {
  const [host, port] = addresses[index % addresses.length].split(":");
  return { connection: { host, port: Number(port) } };
}

/** @param {unknown} error */
function fail(error) {
  console.error(error);
  process.exit(1);
}

/** @type {Map<number, (value?: unknown) => void>} The producers that wait for a job, by its number. */
const waiting = new Map();
let added = 0;

const queue = new Queue(name, options(0)).on("error", fail);
const workers = Array.from({ length: Number(count) }, (_, index) =>
  new Worker(name, async () => {}, options(index))
    .on("completed", (job) => (waiting.get(job.data.number) ?? fail)(`job ${job.id} was completed twice`))
    .on("failed", (_, error) => fail(error))
    .on("error", fail),
);

/**
 * Keeps one job in flight. There are as many producers as workers.
 * @param {number} deadline
 */
async function produce(deadline) {
  do {
    const number = added++;
    const completed = new Promise((resolve) => waiting.set(number, resolve));
    await Promise.all([queue.add("job", { number }), completed]);
    waiting.delete(number);
  } while (performance.now() < deadline);
}

async function main() {
  await Promise.all(workers.map((worker) => worker.waitUntilReady()));
  // Each connection sends the text of a script with its first call.
  for (let round = 0; round < 4; round++) await Promise.all(workers.map(() => produce(0)));
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const before = added;
    const deadline = performance.now() + 1000 * Number(line);
    await Promise.all(workers.map(() => produce(deadline)));
    console.log(String(added - before));
  }
  process.exit(0);
}

main().catch(fail);
