// The load generator of the parts `collections` and `queues` of bench.sh.
//
//   node bench-collections.js SECONDS ROUNDS LARGE NAME=PORT[,PORT...]...     prints a table of operations per second
//   node bench-collections.js SECONDS ROUNDS WORKLOAD NAME=PORT[,PORT...]...  prints each round of one of QUEUES
//
// LARGE is the number of elements of the large collections. The clients of a system are spread over its ports. If
// its name contains WAITAOF, they send that after each write, which redis-benchmark cannot do.

const net = require("node:net");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");

const [SECONDS, ROUNDS, LARGE] = process.argv.slice(2, 5).map(Number);
const SYSTEMS = process.argv.slice(5).map((argument) => {
  const [name, ports] = argument.split("=");
  return { name, ports: ports.split(",").map(Number), waits: name.includes("WAITAOF") };
});
const CLIENTS = 64;
const SMALL = 1000;
const FILL_STEP = 1000;
const VALUE = "v".repeat(16);
const PRODUCERS = 16;
const BACKLOG_MAX = 256;
const WARM_UP_SECONDS_MAX = 20;
const HOT_LIST_CLIENTS = 63;
const BLOCKED_WORKERS = 300;
const JOBS_PER_SECOND = 140;

const random = (bound) => Math.floor(Math.random() * bound);
const times = (count, make) => Array.from({ length: count }, (_, index) => make(index));
const median = (numbers) => numbers.sort((a, b) => a - b)[numbers.length >> 1];
const port = (system, index) => system.ports[index % system.ports.length];
const encode = (words) => `*${words.length}\r\n${words.map((word) => `$${word.length}\r\n${word}\r\n`).join("")}`;

// Returns a client with one command in flight. An error or a nil ends the program.
function connect(system, index) {
  const socket = net.connect({ host: "127.0.0.1", port: port(system, index), noDelay: true }).setEncoding("latin1");
  let reply = "";
  let finish;
  socket.on("data", (data) => {
    reply += data;
    if (/^\$?-/m.test(reply)) throw new Error(`${system.name} answered ${reply}`);
    const lines = ({ $: 2, "*": 5 }[reply[0]] ?? 1) + (system.waits ? 3 : 0);
    if (reply.split("\r\n").length > lines) finish(reply);
  });
  socket.on("end", () => socket.destroy(new Error(`${system.name} closed the connection`)));
  const call = (command) =>
    new Promise((resolve) => {
      reply = "";
      finish = resolve;
      socket.write(encode(command.split(" ")) + (system.waits ? "WAITAOF 1 1 0\r\n" : ""));
    });
  return { call, close: () => socket.destroy() };
}

// Each client sends `command(n)` as its n-th one. Returns the rate, and leaves the count in `system.sent`.
async function measure(system, clients, command, commandsMax = Infinity) {
  const started = performance.now();
  const deadline = started + SECONDS * 1000;
  // Later replies do not count: the last WAITAOF can take a second, until a replica's periodic acknowledgement.
  let answered = 0;
  system.sent = 0;
  const work = async (index) => {
    const client = connect(system, index);
    for (let n = 0; system.sent < commandsMax && performance.now() < deadline; n++) {
      system.sent++;
      await client.call(command(n));
      if (performance.now() < deadline) answered++;
    }
    client.close();
  };
  await Promise.all(times(clients, work));
  return (answered * 1000) / (Math.min(performance.now(), deadline) - started);
}

// XXH3 of 4 to 8 bytes, by which Flotilla orders members. Another result only makes `fill` slower.
function xxh3(text) {
  const bytes = Buffer.from(text.padEnd(4));
  const wrap = (n) => BigInt.asUintN(64, n);
  const rotate = (n, bits) => wrap(n << bits) | (n >> (64n - bits));
  const word = (offset) => BigInt(bytes.readUInt32LE(offset));
  let hash = ((word(0) << 32n) + word(bytes.length - 4)) ^ 0xc73ab174c5ecd5a2n;
  hash = wrap((hash ^ rotate(hash, 49n) ^ rotate(hash, 24n)) * 0x9fb21c651e98df25n);
  hash = wrap((hash ^ ((hash >> 35n) + BigInt(bytes.length))) * 0x9fb21c651e98df25n);
  return Number(hash ^ (hash >> 28n));
}

// This is not measured. In another order, each member would rewrite a page, which adds up to several gigabytes.
async function fill(system, size) {
  // With one writer, each WAITAOF would wait for a periodic acknowledgement.
  const client = connect({ ...system, waits: false }, 0);
  // Two systems may be the same cluster.
  const isFilled = (await client.call(`EXISTS list:${size}`)).startsWith(":1");
  const hashes = times(isFilled ? 0 : size, (n) => xxh3(`m${n}`));
  const order = [...hashes.keys()].sort((a, b) => hashes[a] - hashes[b]);
  for (let first = 0; first < size && !isFilled; first += FILL_STEP) {
    const elements = (element) => times(FILL_STEP, (n) => element(first + n)).join(" ");
    await client.call(`RPUSH list:${size} ${elements(() => VALUE)}`);
    await client.call(`HSET hash:${size} ${elements((n) => `m${order[n]} ${VALUE}`)}`);
    await client.call(`ZADD zset:${size} ${elements((n) => `${n} m${order[n]}`)}`);
  }
  client.close();
}

// Returns the rate at which empty jobs are added and completed. BullMQ never sends WAITAOF.
async function bullmq(system, name) {
  // Kvrocks reports the version 4.0, which BullMQ would refuse. With 2.14 it still fails, on XTRIM with ~.
  const options = (index) => ({ connection: { host: "127.0.0.1", port: port(system, index) }, skipVersionCheck: true });
  const queue = new Queue(name, options(0));
  const workers = times(CLIENTS, (index) => new Worker(name, async () => {}, options(index)));
  let added = 0;
  let completed = 0;
  let failure;
  workers.forEach((worker) => worker.on("completed", () => completed++).on("error", (error) => (failure = error)));
  await Promise.all(workers.map((worker) => worker.waitUntilReady()));
  let isRunning = true;
  const produce = async () => {
    while (isRunning) await (added - completed < BACKLOG_MAX ? queue.add("job", added++) : sleep(5));
  };
  const producers = times(PRODUCERS, () => produce().catch((error) => (failure = error)));
  // Each worker first sends the text of its scripts.
  for (let waits = 0; waits < WARM_UP_SECONDS_MAX && completed < BACKLOG_MAX && !failure; waits++) await sleep(1000);
  const before = completed;
  await sleep(SECONDS * 1000);
  const rate = failure ? NaN : (completed - before) / SECONDS;
  if (failure) console.error(`BullMQ failed on ${system.name}: ${failure.message}`);
  isRunning = false;
  await Promise.all(producers);
  await Promise.all([queue, ...workers].map((it) => it.close()));
  return rate;
}

// Returns the rate of pushes and pops on one list. Each client pushes first, so that no pop finds it empty.
function hotList(system, key) {
  return measure(system, HOT_LIST_CLIENTS, (n) => (n % 2 ? `RPOP ${key}` : `LPUSH ${key} ${VALUE}`));
}

// Returns the median time in milliseconds from a push until a blocked worker has the job. The producers do not
// wait for their replies, and the first second does not count.
async function jobDelay(system, key) {
  const workers = times(BLOCKED_WORKERS, (index) => connect(system, index));
  const producers = times(HOT_LIST_CLIENTS, (index) => connect(system, index));
  const delays = [];
  workers.forEach(async (worker) => {
    for (;;) {
      const pushed = (await worker.call(`BRPOP ${key} 0`)).split("\r\n")[4];
      delays.push(performance.now() - pushed);
    }
  });
  await sleep(2000);
  const jobs = (1 + SECONDS) * JOBS_PER_SECOND;
  const started = performance.now();
  for (let job = 0; job < jobs; job++) {
    await sleep(Math.max(0, started + (job * 1000) / JOBS_PER_SECOND - performance.now()));
    producers[job % producers.length].call(`LPUSH ${key} ${performance.now()}`);
  }
  while (delays.length < jobs) await sleep(100);
  [...workers, ...producers].forEach((client) => client.close());
  return median(delays.slice(JOBS_PER_SECOND));
}

// bench.sh puts the hashtag's shard on a known leader.
const QUEUES = {
  list: (system) => hotList(system, `{queue}${Date.now()}`),
  delay: (system) => jobDelay(system, `{queue}${Date.now()}`),
  bullmq: (system) => bullmq(system, `jobs${Date.now()}`),
};

async function printRounds(run) {
  for (let round = 0; round < ROUNDS; round++) {
    const results = [];
    for (const system of SYSTEMS) results.push(await run(system));
    console.log(results.join(" "));
  }
}

function workloads() {
  const all = {
    SET: (system) => measure(system, CLIENTS, () => `SET key:${random(10000)} ${VALUE}`),
    LPUSH: (system) => measure(system, CLIENTS, () => `LPUSH queue ${VALUE}`),
    LPOP: (system) => measure(system, CLIENTS, () => "LPOP queue", system.sent),
  };
  // These keep the size of their collection. They change a value, or Kvrocks would skip the write.
  const commands = {
    "LPUSH and RPOP": (size, n) => (n % 2 ? `RPOP list:${size}` : `LPUSH list:${size} ${VALUE}`),
    HSET: (size) => `HSET hash:${size} m${random(size)} ${1e15 + random(1e15)}`,
    ZADD: (size) => `ZADD zset:${size} ${random(size)} m${random(size)}`,
  };
  for (const clients of [CLIENTS, 1]) {
    for (const [name, command] of Object.entries(commands)) {
      for (const size of [SMALL, LARGE]) {
        const title = `${name}, ${size.toLocaleString("en")} elements${clients === 1 ? ", 1 client" : ""}`;
        // Without other writers, WAITAOF often waits for a periodic acknowledgement, so it would measure a timer.
        const isSkipped = (system) => system.waits && clients === 1;
        all[title] = (system) => (isSkipped(system) ? null : measure(system, clients, (n) => command(size, n)));
      }
    }
  }
  all["BullMQ jobs"] = (system) => bullmq(system, `jobs${Date.now()}`);
  all["BullMQ jobs, with a hashtag"] = (system) => bullmq(system, `{jobs${Date.now()}}`);
  return Object.entries(all);
}

async function printTable() {
  for (const system of SYSTEMS) {
    for (const size of [SMALL, LARGE]) await fill(system, size);
  }
  const rates = {};
  for (let round = 0; round < ROUNDS; round++) {
    for (const [title, run] of workloads()) {
      rates[title] ??= SYSTEMS.map(() => []);
      for (const [index, system] of SYSTEMS.entries()) rates[title][index].push(await run(system));
      console.error(`${title}: ${rates[title].map((runs) => Math.round(runs[round])).join(" ")}`);
    }
  }
  const rate = (runs) => Math.round(median(runs)).toLocaleString("en");
  const cell = (runs) => (runs.includes(null) ? "" : runs.some(isNaN) ? "failed" : rate(runs));
  console.log(`| workload | ${SYSTEMS.map((it) => it.name).join(" | ")} |\n|---|${"---:|".repeat(SYSTEMS.length)}`);
  for (const [title, cells] of Object.entries(rates)) {
    console.log(`| ${title} | ${cells.map(cell).join(" | ")} |`);
  }
}

if (isNaN(LARGE)) printRounds(QUEUES[process.argv[4]]);
else printTable();
