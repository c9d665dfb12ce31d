// The last client of sentinel.py. It has no timeout, so it leaves a node only if the connection ends.

const Redis = require("ioredis");

const { host: name, pathname } = new URL(process.env.REDIS_URL);
const redis = new Redis({ sentinels: JSON.parse(process.env.SENTINELS), name, db: Number(pathname.slice(1)) });
const report = (error) => console.error(error.message);
const receive = () => redis.blpop("finished", 0).then(([, number]) => redis.rpush(`received:${number}`, ""));
const repeat = () => void receive().catch(report).then(repeat);
redis.on("error", report);
repeat();
