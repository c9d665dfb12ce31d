#!/usr/bin/env python3
"""The part `redis` of scripts/bench.sh: Flotilla's Redis protocol beside its native client and Valkey.

`measure` takes a running cluster of `flotilla up`, starts its own Valkey servers, and saves the results as
JSON. It needs the server and benchmark programs of Valkey 9.1 or later. `page` writes saved results into their
section of wiki/Performance.md.

A run that fails is left out of its median and is listed on the page.
"""

import argparse
import csv
import itertools
import json
import os
import resource
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import textwrap
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

CLIENTS, KEYS, VALUE_BYTES, PIPELINE, IDLE_CONNECTIONS = 64, 10_000, 256, 16, 1000
# How long the writers run before a kill, how much longer if the replicas are paused, and the limit for any step.
KILL_AFTER_SECONDS, PAUSE_SECONDS, TIMEOUT_SECONDS = 0.7, 1, 60
# Waits for the fsync of the primary and of one replica, which is a quorum of three.
WAITAOF = ["WAITAOF", "1", "1", "0"]
# The key of redis-benchmark's INCR without -r. The hash tag puts the limiter's key into the same shard.
COUNTER = "counter:__rand_int__"
LIMITER = (
    "local count = redis.call('INCR', KEYS[1]) "
    "if count == 1 then redis.call('EXPIRE', KEYS[1], ARGV[1]) end return count"
)
LIMITER_CALL = ["EVAL", LIMITER, "1", f"{{{COUNTER}}}limit", "60"]
SET, GET = ["SET", "key:__rand_int__", "__data__"], ["GET", "key:__rand_int__"]
# Each workload's command and pipeline length. Only SET and GET use random keys.
WORKLOADS = {
    "SET": (SET, 1),
    "GET": (GET, 1),
    "SET, `-P 16`": (SET, PIPELINE),
    "GET, `-P 16`": (GET, PIPELINE),
    "INCR of one key": (["INCR", COUNTER], 1),
    "Rate limiter script on one key": (LIMITER_CALL, 1),
}
FLOTILLA, VALKEY, VALKEY_WAITAOF = SYSTEMS = "Flotilla", "Valkey", "Valkey with WAITAOF"
NATIVE = {connections: f"Rust client, {connections} connections" for connections in (CLIENTS, 4)}
BEGIN_MARKER = "<!-- measured: redis (scripts/bench-redis.py writes from here on) -->"
END_MARKER = "<!-- measured: end -->"


class ErrorReply(Exception):
    """The server replied with an error."""


FAILURES = (OSError, ErrorReply, subprocess.SubprocessError)


class Connection:
    """A RESP2 connection to a port of this host."""

    def __init__(self, port):
        with socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS) as stream:
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            # The file keeps the socket open.
            self.file = stream.makefile("rwb")

    def send(self, commands):
        encode = lambda words: f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)
        self.file.write("".join(map(encode, commands)).encode())
        self.file.flush()

    def receive(self):
        line = self.file.readline().decode()
        if not line.endswith("\r\n"):
            raise ConnectionError("the server closed the connection")
        kind, text = line[0], line[1:-2]
        if kind == "-":
            raise ErrorReply(text)
        if kind in "+:":
            return text if kind == "+" else int(text)
        if text == "-1":
            return None
        if kind == "$":
            return self.file.read(int(text) + 2)[:-2].decode()
        return [self.receive() for _ in range(int(text))]

    def pipeline(self, commands):
        self.send(commands)
        return [self.receive() for _ in commands]

    def call(self, *words):
        return self.pipeline([words])[0]


def log(text):
    print(f"bench: {text}", file=sys.stderr, flush=True)


def run(*command, timeout=TIMEOUT_SECONDS):
    """Returns the output of a program that must succeed."""
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=timeout, check=False)
    if done.returncode != 0:
        raise subprocess.SubprocessError(f"exit code {done.returncode}: {done.stderr.strip()[-200:]}")
    return done.stdout


def eventually(attempt):
    """Repeats `attempt` until it does not fail, and returns its result."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        try:
            return attempt()
        except FAILURES:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.05)


class Flotilla:
    """A cluster of `flotilla up`. Its primary is the node that leads the group of COUNTER."""

    def __init__(self, args):
        self.args, self.ports = args, [args.base_port + 200 + node for node in (1, 2, 3)]

    def primary(self):
        """Returns the primary's port and pid."""
        connection = Connection(self.ports[0])
        slot = connection.call("CLUSTER", "KEYSLOT", COUNTER)
        for first, last, (_, port, *_), *_ in connection.call("CLUSTER", "SLOTS"):
            if first <= slot <= last:
                return port, self.pids()[self.ports.index(port)]
        raise ErrorReply(f"slot {slot} has no leader")

    def pids(self):
        return [int((self.args.cluster / f"node-{node}/pid").read_text()) for node in (1, 2, 3)]

    def fail_over(self, killed_port):
        return next(port for port in self.ports if port != killed_port)

    @contextmanager
    def running(self):
        """Starts the nodes that were killed."""
        run(self.args.flotilla, "up", "--detach", "--dir", self.args.cluster)
        yield self


class Valkey:
    """A primary and two replicas, all of which fsync every write."""

    def __init__(self, args):
        self.args, self.ports, self.servers = args, [args.valkey_port + index for index in range(3)], []

    def primary(self):
        """Returns the primary's port and pid. Fails unless both replicas have caught up."""
        primary, *replicas = map(replication_info, self.ports)
        if sum("state=online" in text for text in primary.values()) < 2 or any(
            int(replica["master_repl_offset"]) < int(primary["master_repl_offset"]) for replica in replicas
        ):
            raise ErrorReply("the replicas have not caught up")
        return self.ports[0], self.servers[0].pid

    def pids(self):
        return [server.pid for server in self.servers]

    def fail_over(self, _killed_port):
        """Promotes the replica that has received the most, as Sentinel does."""

        def offset(port):
            fields = replication_info(port)
            if fields["master_link_status"] != "down":
                raise ErrorReply("the replica is still reading from the primary")
            return int(fields["master_repl_offset"])

        port = eventually(lambda: max(self.ports[1:], key=offset))
        Connection(port).call("REPLICAOF", "NO", "ONE")
        return port

    @contextmanager
    def running(self):
        """Starts empty servers, and deletes them afterwards."""
        with ExitStack() as stack:
            self.servers = []
            for port in self.ports:
                data = stack.enter_context(tempfile.TemporaryDirectory(dir=self.args.cluster.parent))
                flags = "--bind 127.0.0.1 --appendonly yes --appendfsync always --repl-diskless-sync-delay 0".split()
                flags += ["--port", str(port), "--dir", data, "--save", ""]
                flags += ["--replicaof", "127.0.0.1", str(self.ports[0])] if self.servers else []
                server = subprocess.Popen([self.args.server, *flags], stdout=subprocess.DEVNULL, start_new_session=True)
                self.servers.append(stack.enter_context(server))
                # A server may have a child that rewrites its append-only file.
                stack.callback(lambda server=server: os.killpg(server.pid, signal.SIGKILL))
                eventually(lambda port=port: Connection(port).call("PING"))
            # The primary streams to a new replica only after that has reported its offset once.
            Connection(self.ports[0]).pipeline([["SET", "ready", "1"], ["WAITAOF", "1", "2", "0"]])
            yield self


def replication_info(port):
    return dict(line.partition(":")[::2] for line in Connection(port).call("INFO", "replication").split())


def idle_connection_bytes(system):
    """Returns the growth of resident memory for each connection that has read one value and is then idle."""
    port, pid = eventually(system.primary)
    Connection(port).call("SET", COUNTER + "idle", "x" * VALUE_BYTES)
    connections, sizes = [], []
    # The first connections also pay for what the server allocates only once.
    for count in (100, IDLE_CONNECTIONS):
        for _ in range(count):
            connections.append(Connection(port))
            connections[-1].call("GET", COUNTER + "idle")
        time.sleep(0.5)
        sizes.append(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * resource.getpagesize())
    connections[0].call("PING")
    return (sizes[1] - sizes[0]) / IDLE_CONNECTIONS


def fill(system):
    """Writes the keys of redis-benchmark, so that every GET finds a value."""
    connection = Connection(eventually(system.primary)[0])
    for start in range(0, KEYS, 500):
        connection.pipeline([["SET", f"key:{key:012}", "x" * VALUE_BYTES] for key in range(start, start + 500)])


def redis_benchmark(args, system, command, pipeline, waits):
    flags = ["-p", eventually(system.primary)[0], "-c", CLIENTS, "-d", VALUE_BYTES, "--duration", args.seconds]
    flags += ["-r", KEYS] if command in (SET, GET) else []
    flags += ["--", pipeline, *command, ";", *WAITAOF] if waits else ["-P", pipeline, "--", *command]
    output = run(args.benchmark, "--csv", *flags, timeout=args.seconds + 20)
    # The first column repeats the command, whose commas and quotes are not escaped.
    rate, _, _, _, _, p99, _ = map(float, next(csv.reader(output.splitlines()[-1:]))[-7:])
    # The program counts each WAITAOF as a request.
    return {"per_second": rate * pipeline / (pipeline + waits), "p99_ms": p99}


def native_benchmark(args, results, op, connections):
    endpoints = ",".join(f"127.0.0.1:{args.base_port + node}" for node in (1, 2, 3))
    flags = f"--json --op {op} --clients {CLIENTS} --connections {connections} --keys {KEYS} --warm-up 200ms"
    flags += f" --value-size {VALUE_BYTES} --duration {args.seconds} --endpoints {endpoints}"
    report = json.loads(run(f"{args.flotilla}-lab", "bench", *flags.split(), "--disk", args.cluster.parent))
    results.setdefault("host", report["host"])
    results.setdefault("disk", report["disk"])
    return {"per_second": report["ops_per_s"], "p99_ms": report["p99_us"] / 1000}


def write_until_killed(port, prefix, waits):
    """Sends pipelines of SETs to new keys, and returns the keys whose writes were acknowledged."""
    acknowledged, connection = [], Connection(port)
    try:
        for batch in itertools.count():
            keys = [f"{prefix}:{batch}:{index}" for index in range(PIPELINE)]
            connection.send([["SET", key, key.ljust(VALUE_BYTES)] for key in keys] + [WAITAOF] * waits)
            if waits:
                *_, fsynced = [connection.receive() for _ in range(PIPELINE + 1)]
                acknowledged += keys if min(fsynced) >= 1 else []
            else:
                for key in keys:
                    connection.receive()
                    acknowledged.append(key)
    except ConnectionError:
        pass
    return acknowledged


def kill_primary(system, waits, pauses_replicas):
    """Kills the primary under load, and counts the acknowledged writes that its successor does not have."""
    with system.running(), ThreadPoolExecutor(CLIENTS) as pool:
        (port, pid), prefix = eventually(system.primary), f"kill:{time.time_ns()}"
        writers = [pool.submit(write_until_killed, port, f"{prefix}:{index}", waits) for index in range(CLIENTS)]
        with ExitStack() as stack:
            for replica in set(system.pids()) - {pid}:
                stack.callback(os.kill, replica, signal.SIGCONT)
            stack.callback(os.kill, pid, signal.SIGKILL)
            time.sleep(KILL_AFTER_SECONDS)
            if pauses_replicas:
                for replica in set(system.pids()) - {pid}:
                    os.kill(replica, signal.SIGSTOP)
                time.sleep(PAUSE_SECONDS)
        keys = [key for writer in writers for key in writer.result()]
        successor, lost = system.fail_over(port), 0
        for start in range(0, len(keys), 1000):
            part = keys[start : start + 1000]
            values = eventually(lambda part=part: Connection(successor).pipeline([["GET", key] for key in part]))
            lost += sum(value != key.ljust(VALUE_BYTES) for key, value in zip(part, values))
    return {"acknowledged": len(keys), "lost": lost}


def measure(args):
    # Make SIGTERM stop the Valkey servers too, and allow for the idle connections.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    results = {"date": time.strftime("%Y-%m-%d", time.gmtime()), "seconds": args.seconds, "rounds": args.rounds}
    programs = (args.flotilla, args.server)
    results["versions"] = [run(program, "--version").split(" sha=")[0].strip() for program in programs]
    results.update(runs={}, failures=[])

    def record(name, system, function, *arguments):
        try:
            result = function(*arguments)
            results["runs"].setdefault(name, {}).setdefault(system, []).append(result)
            log(f"{name}; {system}: {result}")
        except FAILURES as error:
            results["failures"].append(f"{name}; {system}: {error}")
            log(f"FAILED: {results['failures'][-1]}")

    flotilla, valkey = Flotilla(args), Valkey(args)
    systems = [(FLOTILLA, flotilla, False), (VALKEY, valkey, False), (VALKEY_WAITAOF, valkey, True)]
    with valkey.running():
        # Memory comes first, because a server would reuse what it has freed after the load.
        for label, system, _ in systems[:2]:
            record("memory", label, idle_connection_bytes, system)
            fill(system)
        for _, (name, (command, pipeline)) in itertools.product(range(args.rounds), WORKLOADS.items()):
            for connections, label in NATIVE.items() if name in ("SET", "GET") else []:
                record(name, label, native_benchmark, args, results, "put" if name == "SET" else "get", connections)
            for label, system, waits in systems[: 2 if command == GET else 3]:
                record(name, label, redis_benchmark, args, system, command, pipeline, waits)
            # Valkey's replicas should not catch up during the next run.
            with suppress(*FAILURES):
                eventually(valkey.primary)
    for name, (label, system, waits) in itertools.product(["kills"] * args.kills + ["paused"], systems):
        record(name, label, kill_primary, system, waits, name == "paused")
    args.results.write_text(json.dumps(results) + "\n")
    print(render(results))
    if any(kill["lost"] for name in ("kills", "paused") for kill in results["runs"].get(name, {}).get(FLOTILLA, [])):
        sys.exit(f"bench: Flotilla lost acknowledged writes; see {args.results}")


def table(headings, rows):
    lines = [f"| {' | '.join(row)} |" for row in [headings, *rows]]
    return "\n".join([lines[0], "|---|" + "---:|" * (len(headings) - 1), *lines[1:]])


def paragraph(text):
    return textwrap.fill(" ".join(text.split()), 120, break_on_hyphens=False)


def render(results):
    """Returns the section's Markdown."""

    def runs(name, system):
        return results["runs"].get(name, {}).get(system, [])

    def throughput(name, system):
        ordered = sorted(runs(name, system), key=lambda result: result["per_second"])
        return "{per_second:,.0f} ({p99_ms:.1f})".format(**ordered[len(ordered) // 2]) if ordered else ""

    def ratio(name, base_name, base_system, target):
        pairs = zip(runs(name, FLOTILLA), runs(base_name, base_system))
        ratios = [ours["per_second"] / base["per_second"] for ours, base in pairs if base["per_second"]]
        if not ratios:
            return "not measured"
        median = statistics.median(ratios)
        return f"{median:.2f}" + (", **missed**" if median < target else "")

    def memory(system):
        return "".join(f"{size / 1000:.1f} KB" for size in runs("memory", system)) or "not measured"

    def losses(name, system):
        return "; ".join("{lost:,} of {acknowledged:,}".format(**kill) for kill in runs(name, system))

    columns = [FLOTILLA, *NATIVE.values(), VALKEY, VALKEY_WAITAOF]
    targets = [(name, name[:3], 0.7 if name in ("SET", "GET") else 2) for name in list(WORKLOADS)[:4]]
    is_memory_missed = any(size >= 20_000 for size in runs("memory", FLOTILLA))
    host, disk = results["host"], results["disk"]
    rows = [[name, *(throughput(name, system) for system in columns)] for name in WORKLOADS]
    parts = [
        table(["workload", *columns], rows),
        paragraph(f"""
            A cell has the operations per second, and the p99 latency in milliseconds in parentheses. The Rust
            client runs puts and gets with {CLIENTS} concurrent callers, and sends each to its leader. The other
            columns are from `redis-benchmark -d {VALUE_BYTES} -c {CLIENTS}`, with `-r {KEYS}` for SET and GET. It
            connects to Valkey's primary, or to the one Flotilla node that leads the hot key's group. The last
            column sends `{" ".join(WAITAOF)}` after each write or pipeline, and counts only the writes.
            """),
        table(
            ["Flotilla's throughput relative to", *NATIVE.values(), "target"],
            [
                [name, *(ratio(name, base, system, target) for system in NATIVE.values()), str(target)]
                for name, base, target in targets
            ],
        ),
        paragraph(f"""
            The throughput of INCR on one key, relative to SET, was {ratio("INCR of one key", "SET", FLOTILLA, 0.5)}
            (target: 0.5). With {IDLE_CONNECTIONS:,} idle connections, each added {memory(FLOTILLA)} to a node's
            resident memory (target: below 20 KB{", **missed**" if is_memory_missed else ""}), and {memory(VALKEY)}
            to Valkey's. That excludes the kernel's socket buffers.
            """),
        table(
            ["acknowledged writes lost", "in each kill", "in a kill after the replicas were paused"],
            [[system, losses("kills", system), losses("paused", system)] for system in SYSTEMS],
        ),
        paragraph(f"""
            For each kill, {CLIENTS} clients sent pipelines of {PIPELINE} SETs to the primary or leader until it got
            SIGKILL. Then Valkey's most advanced replica was promoted, or Flotilla elected a leader, and every
            acknowledged key was read there. A plain kill is the best case for asynchronous replication: the replicas
            are on the same host, and the kernel still delivers what the killed process had written to their sockets.
            For the last column, both other servers were paused for the last {PAUSE_SECONDS} s before the kill.
            """),
        paragraph(f"""
            Measured on {results["date"]}. Host: {host["cores"]} cores ({host["cpu_model"]}), Linux {host["kernel"]}.
            The fsync latency of the disk was {disk["fsync_p50_us"]} us (p50). The systems took turns for
            {results["rounds"]} round(s) of {results["seconds"]} s. Each result is the run with the median throughput,
            and each ratio is the median of the rounds' ratios. The versions were {results["versions"][0]} (3 nodes
            with default settings and 2 groups) and {results["versions"][1]} (a primary and two replicas, all with
            `appendfsync always`). {len(results["failures"])} runs failed.
            """),
        *(paragraph(f"**Failed:** {failure}") for failure in results["failures"]),
    ]
    return "\n\n".join(parts)


def write_page(args):
    head, begin, rest = args.page.read_text().partition(BEGIN_MARKER)
    old, end, tail = rest.partition(END_MARKER)
    if not end or "<!-- measured:" in old:
        sys.exit(f"bench: {args.page} has no section `redis`: copy its two markers from wiki/Performance.md")
    args.page.write_text(f"{head}{begin}\n\n{render(json.loads(args.results.read_text()))}\n\n{end}{tail}")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(required=True)
    measuring, page = commands.add_parser("measure"), commands.add_parser("page")
    for name in ("flotilla", "cluster", "server", "benchmark", "results"):
        measuring.add_argument(f"--{name}", type=lambda path: Path(path).absolute(), required=True)
    for name in ("base-port", "valkey-port", "seconds", "rounds", "kills"):
        measuring.add_argument(f"--{name}", type=int, required=True)
    measuring.set_defaults(command=measure)
    page.add_argument("page", type=Path)
    page.add_argument("results", type=Path)
    page.set_defaults(command=write_page)
    args = parser.parse_args()
    args.command(args)


if __name__ == "__main__":
    main()
