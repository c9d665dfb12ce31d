"""Runs a steady load through every API, and checks that memory, open files and disk use level off.

    $(scripts/tool.sh python) scripts/test-steady.py FLOTILLA FLOTILLA_LAB [MINUTES]

The default is 120 minutes. No node restarts, a continuous backup runs, and the hot keys change every five
minutes, so shards keep moving. Key names never repeat, but the amount of live data is constant. The nodes have
the default settings and 1 GiB of memory, and listen above BASE_PORT (9300). A failed run keeps its directory.
"""

import contextlib
import itertools
import json
import os
import pathlib
import shutil
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request

import redis
from redis.crc import key_slot

FLOTILLA, LAB = sys.argv[1:3]
SECONDS = 60 * int(sys.argv[3] if len(sys.argv) > 3 else 120)
BASE_PORT = int(os.environ.get("BASE_PORT", 9300))
DIR = pathlib.Path(tempfile.mkdtemp(prefix="flotilla-steady-"))
NODES = (1, 2, 3)
PHASE_SECONDS = 300
PERIODS = 6
# The growth of the last third of the run over the second that is tolerated, in addition to a tenth.
TOLERATED = {"memory in MiB": 16, "open files": 10, "threads": 5, "disk in MiB": 32, "backup in MiB": 32}

stop = threading.Event()
failures = []
completed = {}


def run(*command):
    result = subprocess.run(command, capture_output=True, text=True)
    if result.returncode != 0:
        raise RuntimeError(f"{' '.join(map(str, command))} failed: {result.stderr}{result.stdout}")
    return result.stdout


def repeat(name, interval, step):
    """Starts a thread that calls step(0), step(1) and so on, once per `interval` seconds."""

    def loop():
        for number in itertools.count():
            started = time.monotonic()
            try:
                step(number)
                completed[name] = completed.get(name, 0) + 1
            except Exception as error:
                failures.append(name)
                print(f"{time.strftime('%T')} {name}: {error!r}", flush=True)
            if stop.wait(started + interval - time.monotonic()):
                return

    thread = threading.Thread(target=loop)
    thread.start()
    return thread


def connect(number):
    return redis.Redis(port=BASE_PORT + 200 + NODES[number % len(NODES)], socket_timeout=30, retry=None)


def bench(name, *flags):
    """The benchmark also checks a sample of its keys for lost writes and stale reads."""
    command = [LAB, "bench", "--disk", DIR, "--prefix", name, "--duration", f"{PHASE_SECONDS - 10}s", *flags]

    def step(_):
        result = json.loads(run(*command, "--clients", "4", "--warm-up", "0", "--value-size", "1KB", "--json"))
        assert result["errors"] == 0, result["first_error"]

    return repeat(name, 0, step)


def choose_hot_keys(number):
    """Chooses keys in eight shards of the largest group."""
    owners = json.loads(run(FLOTILLA, "ctl", "query", "--json"))["shards"]
    shard_of = {f"hot:{i}": key_slot(b"hot:%d" % i) * len(owners) // 16384 for i in range(number, number + 500)}
    key_of = {shard: key for key, shard in shard_of.items() if owners[shard] == statistics.mode(owners)}
    hot_keys[:] = [f"{{{key}}}" for key in itertools.islice(key_of.values(), 8)]


def write_hot_keys(number):
    key = hot_keys[number % len(hot_keys)]
    clients[0].eval("for _, key in ipairs(KEYS) do redis.call('set', key, ARGV[1], 'ex', 60) end", 20,
                    *(f"{key}{i}" for i in range(20)), number)


def produce(number):
    job = f"job:{number}"
    with clients[number % len(clients)].pipeline() as transaction:
        transaction.hset(job, "payload", os.urandom(1000)).rpush("queue", job).publish("news", job)
        transaction.xadd("stream", {"job": job}, maxlen=1000).zadd("finished", {job: number})
        transaction.zremrangebyrank("finished", 0, -1001).set(f"session:{number}", "x" * 500, ex=60).execute()


def consume(_):
    while not stop.is_set() and (job := clients[1].blpop(["queue"], timeout=1)):
        assert clients[1].delete(job[1]) == 1, f"{job[1]} was delivered twice"


def subscribe(number):
    with connect(number) as client, client.pubsub() as subscription:
        subscription.subscribe("news", f"private:{number}")
        for _ in range(20):
            subscription.get_message(timeout=1)


def use_http(number):
    url = f"http://127.0.0.1:{BASE_PORT + 100 + NODES[number % len(NODES)]}"
    with urllib.request.urlopen(f"{url}/v1/watch?key=web/{number}", timeout=30) as events:
        while b"progress" not in events.readline():
            pass
        headers = {"Idempotency-Key": f"request-{number}"}
        put = urllib.request.Request(f"{url}/v1/kv/web/{number}?ttl=1m", b"value", headers, method="PUT")
        urllib.request.urlopen(put, timeout=30).close()
    with urllib.request.urlopen(f"{url}/metrics", timeout=30) as metrics:
        metrics.read()


def megabytes(path):
    # Files disappear while du runs.
    return int(subprocess.run(["du", "-sm", path], capture_output=True, text=True).stdout.split()[0])


def measure(node):
    process = pathlib.Path("/proc", (DIR / f"cluster/node-{node}/pid").read_text().strip())
    status = dict(line.split()[:2] for line in (process / "status").read_text().splitlines() if len(line.split()) > 1)
    files = len(os.listdir(process / "fd"))
    disk = megabytes(DIR / f"cluster/node-{node}")
    return [int(status["RssAnon:"]) // 1024, files, int(status["Threads:"]), disk, megabytes(DIR / "backup")]


def report(samples):
    """Prints the median of the nodes' mean use in each sixth of the run, and records the resources that grow."""
    for (name, tolerated), values in zip(TOLERATED.items(), zip(*samples)):
        bounds = [len(values) * period // PERIODS for period in range(PERIODS + 1)]
        medians = [round(statistics.median(values[start:end])) for start, end in itertools.pairwise(bounds)]
        print(f"{name:14}" + "".join(f"{median:7}" for median in medians))
        if statistics.mean(medians[4:]) > 1.1 * statistics.mean(medians[2:4]) + tolerated:
            failures.append(f"{name} keeps growing")


os.environ.update(FLOTILLA_ENDPOINTS=f"127.0.0.1:{BASE_PORT + 1}", FLOTILLA_TIMEOUT="30s", no_proxy="*")
os.environ.setdefault("FLOTILLA_MEMORY_LIMIT_BYTES", "1GiB")
print(f"test-steady: the cluster and the samples are in {DIR}", flush=True)
with contextlib.ExitStack() as cleanup:
    run(FLOTILLA, "up", "--detach", "--dir", DIR / "cluster", "--base-port", str(BASE_PORT), "--groups", "3")
    cleanup.callback(run, FLOTILLA, "down", "--dir", DIR / "cluster")
    cleanup.callback(stop.set)
    (DIR / "backup").mkdir()
    run(FLOTILLA, "backup", "schedule", DIR / "backup", "--continuous", "--every", "10m", "--keep", "2")
    clients = [connect(number) for number in range(len(NODES))]
    hot_keys = []
    choose_hot_keys(0)
    threads = [
        bench("rust:", "--op", "mixed", "--rate", "60", "--watchers", "100"),
        bench("txn:", "--op", "txn", "--rate", "5"),
        bench("scan:", "--op", "scan", "--rate", "1", "--keys", "1000"),
        bench("grpc:", "--op", "mixed", "--rate", "30", "--target", "gateway"),
        repeat("choice of hot keys", PHASE_SECONDS, choose_hot_keys),
        repeat("script", 0.1, write_hot_keys),
        repeat("producer", 0.2, produce),
        repeat("consumer", 0, consume),
        repeat("subscriber", 1, subscribe),
        repeat("http", 1, use_http),
        repeat("lock", 5, lambda number: run(FLOTILLA, "lock", f"locks/{number}", "--", "sleep", "3")),
    ]
    samples = []
    deadline = time.monotonic() + SECONDS
    with open(DIR / "samples", "w", buffering=1) as log:
        while time.monotonic() < deadline:
            time.sleep(10)
            nodes = [measure(node) for node in NODES]
            samples.append([statistics.mean(values) for values in zip(*nodes)])
            print(time.strftime("%T"), nodes, file=log)
    stop.set()
    for thread in threads:
        thread.join()
    report(samples)
    configs = json.loads(run(FLOTILLA, "ctl", "query", "--json"))["num"]
    print(f"{configs} configs; completed rounds: {completed}")
    if configs < SECONDS // (2 * PHASE_SECONDS):
        failures.append("too few shards have moved")
    run(FLOTILLA, "status")
    run(FLOTILLA, "check")
    run(FLOTILLA, "backup", "schedule", "--remove")
    run(FLOTILLA, "backup", "verify", DIR / "backup", "--deep")
if failures:
    sys.exit(f"test-steady: FAILED: {sorted(set(failures))}")
shutil.rmtree(DIR)
print("test-steady: passed")
