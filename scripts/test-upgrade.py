"""Follows an operator from the previous release to this one, with secure clusters, backups and standbys.

    test-upgrade.py OLD_FLOTILLA NEW_FLOTILLA ETCDCTL

test-upgrade.sh runs it with the previous release's Python client on the path. That client, the previous release's
command line and redis-py keep writing. The clusters listen above BASE_PORT (9300).
"""

import contextlib
import itertools
import json
import os
import pathlib
import secrets
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import flotilla
import redis
from redis.exceptions import ClusterDownError, ExecAbortError, TryAgainError

OLD, NEW, ETCDCTL = sys.argv[1:4]
DIR = pathlib.Path(tempfile.mkdtemp(prefix="flotilla-upgrade-"))
PORTS = itertools.count(int(os.environ.get("BASE_PORT", 9300)), 10)
MANY_KEYS = "for i = 1, 20000 do redis.call('set', '{large}' .. i, i) end"
cleanup = contextlib.ExitStack()
numbers = itertools.count(1)
# The numbers whose writes each client has had acknowledged.
acknowledged = {"cli": [], "python": [], "redis": []}


def wait_until(condition):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.5)


class Cluster:
    """A cluster of `flotilla up`, which starts the stopped nodes with whichever binary runs it."""

    def __init__(self, name, binary, nodes):
        self.dir = DIR / name
        self.port = next(PORTS)
        self.nodes = range(1, nodes + 1)
        self.env = {}
        cleanup.callback(self.attempt, NEW, "down", "--dir", self.dir)
        flags = ["--secure", "--nodes", nodes, "--groups", 2, "--base-port", self.port]
        self.run(binary, "up", "--detach", "--dir", self.dir, *flags)
        exports = shlex.split((self.dir / "client.env").read_text(), comments=True)
        self.env = dict(word.split("=", 1) for word in exports if "=" in word)
        self.root = [self.env[f"FLOTILLA_{name}"] for name in ("CA_CERT", "CERT", "KEY")]

    def attempt(self, *command):
        return subprocess.run(list(map(str, command)), env=os.environ | self.env, capture_output=True, text=True)

    def run(self, *command):
        result = self.attempt(*command)
        assert result.returncode == 0, result
        return result.stdout

    def refuses(self, reason, *command):
        result = self.attempt(*command)
        assert result.returncode != 0 and reason in result.stderr, result

    def wait_for_status(self, text=""):
        wait_until(lambda: (status := self.attempt(OLD, "status")).returncode == 0 and text in status.stdout)

    def restart(self, node, binary, stop_signal=signal.SIGTERM):
        pid = int((self.dir / f"node-{node}/pid").read_text())
        os.kill(pid, stop_signal)
        wait_until(lambda: not os.path.exists(f"/proc/{pid}/cwd"))
        self.run(binary, "up", "--detach", "--dir", self.dir)
        self.wait_for_status()

    def redis(self, node=1):
        ca, cert, key = self.root
        tls = {"ssl": True, "ssl_ca_certs": ca, "ssl_certfile": cert, "ssl_keyfile": key}
        return redis.Redis("127.0.0.1", self.port + 200 + node, socket_timeout=60, retry=None, **tls)

    def etcdctl(self):
        ca, cert, key = self.root
        return [ETCDCTL, "--endpoints", f"127.0.0.1:{self.port + 401}", "--cacert", ca, "--cert", cert, "--key", key]

    def follow(self, backup):
        self.run(OLD, "restore", backup, "--follow")

    def back_up_continuously(self, name):
        (DIR / name).mkdir()
        self.run(OLD, "backup", "schedule", DIR / name, "--continuous=1s")
        self.wait_for_status("the last restorable point is")
        return DIR / name

    def cut_over(self, standby):
        ca, cert, key = standby.root
        flags = ["--to", standby.env["FLOTILLA_ENDPOINTS"], "--to-ca-cert", ca, "--to-cert", cert, "--to-key", key]
        self.run(NEW, "migration", "cutover", *flags)
        self.refuses("fenced", OLD, "ctl", "join", "9=1")

    def check(self, expected):
        """Checks that the cluster has every write in `expected` once, and that its replicas are identical."""
        with self.redis() as client:
            found = {name: [int(word) for word in client.get(name).split()] for name in ("cli", "python")}
            found["redis"] = [int(item) for item in client.lrange("list", 0, -1)]
            sizes = {client.hlen("hash"), client.zcard("sorted"), client.scard("set"), client.xlen("stream")}
            assert sizes == {len(found["redis"])}, sizes
            assert 0 < client.ttl("expiring") <= 86400
        for name, written in expected.items():
            assert written and set(written) <= set(found[name]), f"{self.dir} has lost a write of {name}"
            assert len(set(found[name])) == len(found[name]), f"{self.dir} has repeated a write of {name}"
        self.run(NEW, "check")


def use_cli(cluster, stop):
    while not stop.wait(0.1):
        number = next(numbers)
        cluster.run(OLD, "append", "cli", f"{number} ")
        acknowledged["cli"].append(number)


def use_python(cluster, stop):
    """Holds a lock and a watch throughout, and expects an event for each write."""
    endpoints = [f"127.0.0.1:{cluster.port + node}" for node in cluster.nodes]
    with flotilla.Client(endpoints, ca_cert=cluster.root[0], token=token, timeout=60) as client:
        with client.lock("python-lock"), client.watch("python-event") as watch:
            events = (event for batch in watch for event in batch.events)
            while not stop.wait(0.05):
                number = next(numbers)
                event = flotilla.op.put("python-event", str(number))
                client.txn(then=[flotilla.op.append("python", f"{number} "), event])
                acknowledged["python"].append(number)
                assert int(next(events).value) == number


def use_redis(cluster, stop):
    clients = itertools.cycle([cluster.redis(node) for node in cluster.nodes])
    while not stop.wait(0.02):
        number = next(numbers)
        try:
            multi = next(clients).pipeline().rpush("list", number).hset("hash", number, "x" * 100).sadd("set", number)
            multi.zadd("sorted", {number: number}).xadd("stream", {"number": number}).execute()
            acknowledged["redis"].append(number)
        except (redis.ConnectionError, ClusterDownError, TryAgainError):
            pass  # The node may be restarting.
        except ExecAbortError as error:
            assert "CLUSTERDOWN this node is shutting down" in str(error), error


@contextlib.contextmanager
def load(cluster):
    stop = threading.Event()
    with ThreadPoolExecutor() as pool:
        clients = [pool.submit(use, cluster, stop) for use in (use_cli, use_python, use_redis)]
        try:
            time.sleep(2)
            yield
            time.sleep(2)
        finally:
            stop.set()
    for client in clients:
        client.result()


def back_up(cluster, binary, name):
    """Takes a full backup, and returns its directory and the writes that it must have."""
    expected = {name: list(written) for name, written in acknowledged.items()}
    cluster.run(binary, "backup", "start", DIR / name, "--wait")
    return DIR / name, expected


def restore(cluster, binary, backup, expected):
    cluster.run(binary, "backup", "verify", backup, "--deep")
    cluster.run(binary, "restore", backup)
    cluster.check(expected)


def step(text):
    print(f"test-upgrade: {text}", flush=True)


os.environ.update(FLOTILLA_TIMEOUT="60s", FLOTILLA_MEMORY_LIMIT_BYTES="2GiB", no_proxy="*")
os.environ.update(FLOTILLA_BACKUP_KEY=secrets.token_hex(32), FLOTILLA_BACKUP_DIRS=str(DIR))
step(f"the clusters are in {DIR}")
with cleanup:
    step("the previous release runs a cluster, its backups and its standby")
    source = Cluster("source", OLD, nodes=3)
    source.run(OLD, "role", "add", "application", "--read-write", "python")
    token = source.run(OLD, "user", "add", "application", "--role", "application").strip()
    source.redis().set("expiring", "value", ex=86400)
    with load(source):
        old_backup = back_up(source, OLD, "old-backup")
        continuous = source.back_up_continuously("continuous")
        standby = Cluster("standby", OLD, nodes=1)
        standby.follow(continuous)

        step("an upgrade of two nodes, a rollback, and an upgrade of all")
        source.restart(1, NEW)
        source.restart(2, NEW, signal.SIGKILL)
        source.refuses("do not support cluster version", NEW, "ctl", "finalize")
        source.run(NEW, "ctl", "join", "3=1,2,3", "--wait")
        source.restart(1, OLD, signal.SIGKILL)
        source.restart(2, OLD)
        for node in source.nodes:
            source.restart(node, NEW)

        step("before finalize, the previous release's features keep working")
        source.wait_for_status("flotilla ctl finalize")
        source.run(NEW, "ctl", "move", 0, 2, "--wait")
        assert len(json.loads(source.run(OLD, "ctl", "query", "--json"))["pinned"]) == 1
        source.run(NEW, "ctl", "move", 0, "--release")
        source.run(NEW, "lock", "other-lock", "--", "true")
        source.redis().eval(MANY_KEYS, 0)
        source.refuses("flotilla ctl finalize", NEW, "etcd", "create", "tenant")
        source.refuses("flotilla ctl finalize", *source.etcdctl(), "put", "key", "early")
        new_backup = back_up(source, NEW, "new-backup")
        standby.follow(continuous)

        step("the standby is upgraded and finalized, and then its source")
        standby.restart(1, NEW)
        for cluster in (standby, source):
            assert json.loads(cluster.run(NEW, "ctl", "finalize", "--json"))["changed"]
        source.redis().eval(MANY_KEYS, 0)
        source.run(NEW, "ctl", "move", 0, 1, "--wait")
        source.run(NEW, "ctl", "move", 0, "--release")
        for value in ("first", "second"):
            source.run(*source.etcdctl(), "put", "key", value)
        source.restart(3, NEW, signal.SIGKILL)
        finalized_backup = back_up(source, NEW, "finalized-backup")
    source.check(acknowledged)
    source.cut_over(standby)
    standby.check(acknowledged)
    assert standby.redis().get("{large}20000") == b"20000"
    standby.run(OLD, "--token", token, "get", "python")
    assert standby.run(*standby.etcdctl(), "get", "key", "--rev", 2).split() == ["key", "first"]

    step("each release restores the other's backup, unless it is from after finalize")
    restore(Cluster("from-old", NEW, nodes=1), NEW, *old_backup)
    rolled_back = Cluster("from-new", OLD, nodes=1)
    rolled_back.refuses("upgrade flotilla", OLD, "restore", finalized_backup[0])
    restore(rolled_back, OLD, *new_backup)

    step("a cluster of the previous release cuts over to a new one of this release")
    successor = Cluster("successor", NEW, nodes=1)
    successor.follow(rolled_back.back_up_continuously("continuous-2"))
    rolled_back.cut_over(successor)
    successor.check(new_backup[1])
    step(f"acknowledged writes: { {name: len(written) for name, written in acknowledged.items()} }")
shutil.rmtree(DIR)
