"""Runs unchanged Kubernetes and Patroni on the etcd API, as two tenants of one secure cluster behind HAProxy.

    test-etcd.py FLOTILLA

The control plane starts on a real etcd, and `flotilla etcd copy` moves it while it is being written. Both tenants
then go through a shard move, a killed leader and a cutover. No acknowledged write or watch event may be lost, the
controller manager must keep its leadership, and Patroni its primary.

All servers listen on 127.0.0.1, on the 500 ports above BASE_PORT (10300). After a failure, their logs are kept.
"""

import contextlib
import http.client
import itertools
import json
import os
import pathlib
import secrets
import shlex
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

FLOTILLA = sys.argv[1]
DIR = pathlib.Path(tempfile.mkdtemp(prefix="flotilla-etcd-"))
CERTS = DIR / "old/certs"
CA = CERTS / "ca.crt"
BASE_PORT = int(os.environ.get("BASE_PORT", 10300))
PORTS = itertools.count(BASE_PORT + 50)
NODES = (1, 2, 3)
TENANTS = ("kubernetes", "patroni")
TIMEOUT_SECONDS = 180
PATRONI_TTL_SECONDS = 30
CONFIG_MAPS = "/api/v1/namespaces/ledger/configmaps"
# The errors of a server that is starting, restarting or without its store.
TRANSIENT = (OSError, http.client.HTTPException)
cleanup = contextlib.ExitStack()


def say(text: str) -> None:
    print(f"test-etcd: {text}", flush=True)


def tool(name: str) -> pathlib.Path:
    script = pathlib.Path(__file__).with_name("tool.sh")
    return pathlib.Path(subprocess.check_output([script, name], text=True).strip())


def wait_until(description: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        with contextlib.suppress(*TRANSIENT):
            if condition():
                return
        assert time.monotonic() < deadline, f"timed out waiting until {description}"
        time.sleep(0.25)


def write(name: str, text: str) -> pathlib.Path:
    (DIR / name).write_text(text)
    return DIR / name


class Server:
    """A program in the background, with its output in NAME.log."""

    def __init__(self, name: str, *command: object, env: dict[str, str] | None = None) -> None:
        self.log = DIR / f"{name}.log"
        with self.log.open("a") as log:
            words = [str(word) for word in command]
            self.process = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=env, cwd=DIR)
        cleanup.callback(self.stop)

    def stop(self) -> None:
        self.process.terminate()
        try:
            self.process.wait(30)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()

    def check_running(self) -> None:
        assert self.process.poll() is None, f"a server has exited; see {self.log}"


class Cluster:
    """A secure cluster of `flotilla up`, with two groups."""

    def __init__(self, name: str, base_port: int, shards: int) -> None:
        self.dir = DIR / name
        self.etcd_ports = [base_port + 400 + node for node in NODES]
        self.env = {name: value for name, value in os.environ.items() if not name.startswith("FLOTILLA_")}
        cleanup.callback(self.stop)
        self.start("--secure", "--groups", 2, "--shards", shards, "--base-port", base_port)
        exports = shlex.split((self.dir / "client.env").read_text(), comments=True)
        self.env |= dict(word.split("=", 1) for word in exports if "=" in word)

    def run(self, *arguments: object) -> str:
        result = subprocess.run([FLOTILLA, *map(str, arguments)], env=self.env, capture_output=True, text=True)
        assert result.returncode == 0, result
        return result.stdout

    def start(self, *flags: object) -> None:
        self.run("up", "--detach", "--dir", self.dir, *flags)

    def stop(self) -> None:
        self.run("down", "--dir", self.dir)

    def status(self) -> Any:
        return json.loads(subprocess.run([FLOTILLA, "status", "--json"], env=self.env, capture_output=True).stdout)

    def keyspace(self, name: str) -> Any:
        return next(it for it in json.loads(self.run("etcd", "list", "--json"))["keyspaces"] if it["name"] == name)

    def kill_leader(self, gid: int) -> None:
        replicas = (replica for node in self.status()["nodes"] for replica in node["replicas"])
        leader = next(it["leader_node"] for it in replicas if it["gid"] == gid and it["leader_node"])
        os.kill(int((self.dir / f"node-{leader}/pid").read_text()), signal.SIGKILL)


def start_haproxy(clusters: list[Cluster]) -> int:
    """Passes TLS through to whichever nodes serve, and returns the port."""
    port = next(PORTS)
    ports = [port for cluster in clusters for port in cluster.etcd_ports]
    lines = [
        "global",
        "  maxconn 1000",
        "listen etcd",
        f"  bind 127.0.0.1:{port}",
        "  mode tcp",
        "  timeout connect 1s",
        "  timeout client 1h",
        "  timeout server 1h",
        "  retries 3",
        "  option redispatch 1",
        "  option httpchk GET /readyz",
        f"  default-server check check-ssl ca-file {CA} inter 500ms fall 2 rise 1 on-marked-down shutdown-sessions",
        "  timeout check 5s",
        *(f"  server node-{port} 127.0.0.1:{port}" for port in ports),
    ]
    proxy = Server("haproxy", tool("haproxy"), "-db", "-f", write("haproxy.cfg", "\n".join(lines) + "\n"))
    wait_until("HAProxy has left out the standby", lambda: proxy.log.read_text().count("is DOWN") >= len(NODES))
    return port


def start_etcd() -> tuple[Server, int]:
    """Starts a real etcd that requires client certificates, and returns its port."""
    port = next(PORTS)
    url, peer_url = f"https://127.0.0.1:{port}", f"http://127.0.0.1:{next(PORTS)}"
    flags = {
        "data-dir": DIR / "etcd",
        "listen-client-urls": url,
        "advertise-client-urls": url,
        "listen-peer-urls": peer_url,
        "initial-advertise-peer-urls": peer_url,
        "initial-cluster": f"default={peer_url}",
        "cert-file": CERTS / "node-1.crt",
        "key-file": CERTS / "node-1.key",
        "trusted-ca-file": CA,
        "client-cert-auth": "true",
    }
    return Server("etcd", tool("etcd"), *as_flags(flags)), port


def as_flags(flags: dict[str, object]) -> list[str]:
    return [f"--{name}={value}" for name, value in flags.items()]


class Kubernetes:
    """A kube-apiserver, which reaches its store with a client certificate, and a controller manager."""

    def __init__(self) -> None:
        self.port = next(PORTS)
        self.token = secrets.token_hex(16)
        self.tls = ssl.create_default_context(cafile=CA)
        self.servers: list[Server] = []
        self.deployments = itertools.count()

    def start(self, etcd_port: int) -> None:
        program = tool("kube-apiserver")
        flags = {
            "etcd-servers": f"https://127.0.0.1:{etcd_port}",
            "etcd-cafile": CA,
            "etcd-certfile": CERTS / "client-kubernetes.crt",
            "etcd-keyfile": CERTS / "client-kubernetes.key",
            "etcd-compaction-interval": "20s",
            "bind-address": "127.0.0.1",
            "advertise-address": "127.0.0.1",
            "endpoint-reconciler-type": "none",
            "secure-port": self.port,
            "tls-cert-file": CERTS / "node-1.crt",
            "tls-private-key-file": CERTS / "node-1.key",
            "token-auth-file": write("tokens.csv", f"{self.token},admin,admin,system:masters\n"),
            "service-account-issuer": f"https://127.0.0.1:{self.port}",
            "service-account-key-file": CERTS / "node-2.crt",
            "service-account-signing-key-file": CERTS / "node-2.key",
            "service-cluster-ip-range": "10.96.0.0/24",
            "shutdown-watch-termination-grace-period": "1s",
        }
        self.servers = [Server("kube-apiserver", program, *as_flags(flags))]
        wait_until("kube-apiserver is ready", self.is_ready)
        server = {"server": f"https://127.0.0.1:{self.port}", "certificate-authority": str(CA)}
        config = {
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "admin", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "current-context": "test",
        }
        flags = {
            "kubeconfig": write("kubeconfig", json.dumps(config)),
            "secure-port": 0,
            "controllers": "deployment,replicaset,serviceaccount,namespace,garbagecollector",
        }
        manager = program.with_name("kube-controller-manager")
        self.servers.append(Server(manager.name, manager, *as_flags(flags)))

    def stop(self) -> None:
        for server in reversed(self.servers):
            server.stop()

    def open(self, path: str, body: object = None) -> http.client.HTTPResponse:
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"https://127.0.0.1:{self.port}{path}", data, headers)
        return fetch(request, self.tls)

    def call(self, path: str, body: object = None) -> Any:
        with self.open(path, body) as response:
            return json.load(response)

    def is_ready(self) -> bool:
        self.servers[0].check_running()
        with self.open("/readyz") as response:
            return response.read() == b"ok"

    def check_controllers(self) -> None:
        """Creates a deployment, and waits for its pods."""
        labels = {"app": f"app-{next(self.deployments)}"}
        pod = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "main", "image": "none"}]}}
        spec = {"replicas": 3, "selector": {"matchLabels": labels}, "template": pod}
        self.call("/apis/apps/v1/namespaces/ledger/deployments", {"metadata": {"name": labels["app"]}, "spec": spec})

        def has_pods() -> bool:
            for server in self.servers:
                server.check_running()
            return len(self.call(f"/api/v1/namespaces/ledger/pods?labelSelector=app%3D{labels['app']}")["items"]) == 3

        wait_until("the controllers have created the pods", has_pods)


def fetch(request: urllib.request.Request | str, tls: ssl.SSLContext | None = None) -> http.client.HTTPResponse:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls))
    response: http.client.HTTPResponse = opener.open(request, timeout=30)
    return response


def versions(objects: list[Any]) -> dict[str, int]:
    return {it["metadata"]["name"]: int(it["metadata"]["resourceVersion"]) for it in objects}


class Ledger:
    """Creates ConfigMaps without pause, and watches them."""

    def __init__(self, kubernetes: Kubernetes) -> None:
        self.kubernetes = kubernetes
        self.numbers = itertools.count()
        # The resource version of each name.
        self.acknowledged: dict[str, int] = {}
        self.failures = 0
        self.longest_pause = 0.0
        # The objects of the watcher's list, and then of its events.
        self.seen: dict[str, int] = {}

    def write(self, stop: threading.Event) -> None:
        last_success = time.monotonic()
        while not stop.wait(0.05):
            name = f"entry-{next(self.numbers)}"
            try:
                created = self.kubernetes.call(CONFIG_MAPS, {"metadata": {"name": name}, "data": {"name": name}})
            except TRANSIENT:
                self.failures += 1
                continue
            self.acknowledged.update(versions([created]))
            self.longest_pause = max(self.longest_pause, time.monotonic() - last_success)
            last_success = time.monotonic()

    def watch(self, stop: threading.Event) -> None:
        """Lists once. If it had to list again, events would have been lost."""
        listed = self.kubernetes.call(CONFIG_MAPS)
        self.seen = versions(listed["items"])
        version = int(listed["metadata"]["resourceVersion"])
        while not stop.wait(0.1):
            path = f"{CONFIG_MAPS}?watch=true&timeoutSeconds=5&resourceVersion={version}"
            with contextlib.suppress(*TRANSIENT), self.kubernetes.open(path) as lines:
                for event in map(json.loads, lines):
                    assert event["type"] == "ADDED", event
                    [(name, added)] = versions([event["object"]]).items()
                    assert added > version and name not in self.seen, f"{event} is repeated or out of order"
                    self.seen[name] = version = added

    def wait_for_writes(self) -> None:
        goal = len(self.acknowledged) + 50
        wait_until("Kubernetes accepts writes", lambda: len(self.acknowledged) >= goal)

    def check_stored(self) -> dict[str, int]:
        acknowledged = dict(self.acknowledged)
        stored = versions(self.kubernetes.call(CONFIG_MAPS)["items"])
        lost = acknowledged.items() - stored.items()
        assert not lost, f"acknowledged writes are lost or have another resource version: {lost}"
        return stored


@contextlib.contextmanager
def in_background(task: Callable[[threading.Event], None]) -> Iterator[None]:
    stop = threading.Event()
    with ThreadPoolExecutor() as pool:
        result = pool.submit(task, stop)
        try:
            yield
        finally:
            stop.set()
            result.result()


class Patroni:
    """Two PostgreSQL servers under Patroni, which uses JSON over HTTP and a token."""

    def __init__(self, etcd_port: int, token: str) -> None:
        self.api_ports = [next(PORTS), next(PORTS)]
        self.servers = [self.start(port, etcd_port, token) for port in self.api_ports]
        wait_until("Patroni has a primary and a replica", self.is_replicating)
        self.first_roles = self.roles()

    def start(self, api_port: int, etcd_port: int, token: str) -> Server:
        name = f"patroni-{api_port}"
        api, database = f"127.0.0.1:{api_port}", f"127.0.0.1:{next(PORTS)}"
        store = {"hosts": [f"127.0.0.1:{etcd_port}"], "use_proxies": True, "protocol": "https", "cacert": str(CA)}
        login = {"username": "postgres", "password": token}
        config = {
            "scope": "test",
            "name": name,
            "etcd3": store | {"username": "patroni", "password": token},
            "restapi": {"listen": api, "connect_address": api},
            "bootstrap": {"dcs": {"ttl": PATRONI_TTL_SECONDS, "loop_wait": 2, "retry_timeout": 10}},
            "watchdog": {"mode": "off"},
            "postgresql": {
                "listen": database,
                "connect_address": database,
                "data_dir": str(DIR / name),
                "bin_dir": str(tool("postgres").parent.resolve()),
                "pgpass": str(DIR / f"{name}.pgpass"),
                "authentication": {"superuser": login, "replication": login | {"username": "replicator"}},
                "pg_hba": ["host all,replication all 127.0.0.1/32 md5"],
                "parameters": {"unix_socket_directories": "", "fsync": "off"},
            },
        }
        # PostgreSQL refuses to run as root. In a user namespace, the same account has another id.
        not_root = ["unshare", "--map-user=nobody", "--map-group=nogroup"] if os.geteuid() == 0 else []
        return Server(name, *not_root, tool("patroni"), write(f"{name}.yml", json.dumps(config)))

    def members(self) -> list[Any]:
        for server in self.servers:
            server.check_running()
        return [json.load(fetch(f"http://127.0.0.1:{port}/patroni")) for port in self.api_ports]

    def is_replicating(self) -> bool:
        members = self.members()
        return all(it["state"] == "running" for it in members) and any("replication" in it for it in members)

    def roles(self) -> list[tuple[str, str]]:
        """A demotion restarts PostgreSQL, so even a brief one changes the start time."""
        return [(it["role"], it["postmaster_start_time"]) for it in self.members()]

    def check_primary(self, seconds: float = 0) -> None:
        """Checks that no role has changed, once both members have reached the store `seconds` from now."""
        goal = time.time() + seconds
        wait_until("Patroni reaches its store", lambda: all(it["dcs_last_seen"] > goal for it in self.members()))
        assert self.roles() == self.first_roles, f"Patroni had {self.first_roles}, and now has {self.roles()}"


def move_from_etcd(cluster: Cluster, kubernetes: Kubernetes, ledger: Ledger, proxy_port: int) -> None:
    etcd, port = start_etcd()
    kubernetes.start(port)
    kubernetes.call("/api/v1/namespaces", {"metadata": {"name": "ledger"}})
    with in_background(ledger.write):
        # The controllers record events, which have leases.
        kubernetes.check_controllers()
        flags = {"from-ca-cert": CA, "from-cert": CERTS / "client-root.crt", "from-key": CERTS / "client-root.key"}
        arguments = ["etcd", "copy", f"127.0.0.1:{port}", "kubernetes", *as_flags(dict(flags))]
        copy = Server("copy", FLOTILLA, *arguments, env=cluster.env)
        wait_until("the copy follows etcd", lambda: "following" in copy.log.read_text() or copy.process.poll())
        ledger.wait_for_writes()
        kubernetes.stop()
    copy.process.send_signal(signal.SIGUSR1)
    assert copy.process.wait(TIMEOUT_SECONDS) == 0, copy.log.read_text()
    assert cluster.keyspace("kubernetes")["leases"] > 0
    etcd.stop()
    kubernetes.start(proxy_port)
    say(f"moved from etcd with {len(ledger.check_stored())} ConfigMaps: {copy.log.read_text().splitlines()[-2]}")
    kubernetes.check_controllers()


def main() -> None:
    old = Cluster("old", BASE_PORT, shards=8)
    new = Cluster("new", BASE_PORT + 10, shards=12)
    # Clients keep their certificates through the cutover, so the clusters share a CA.
    new.stop()
    shutil.copytree(CERTS, new.dir / "certs", dirs_exist_ok=True)
    new.start()
    old.run("etcd", "create", "patroni")
    token = json.loads(old.run("user", "add", "patroni", "--keyspace", "patroni", "--json"))["token"]
    old.run("user", "add", "kubernetes", "--keyspace", "kubernetes", "--no-token")
    old.run("cert", "create-client", "kubernetes")
    (DIR / "backup").mkdir()
    old.run("backup", "schedule", DIR / "backup", "--continuous=1s")
    old.run("backup", "schedule", "--wait")
    new.run("restore", DIR / "backup", "--follow")
    proxy_port = start_haproxy([old, new])

    patroni = Patroni(proxy_port, token)
    kubernetes = Kubernetes()
    ledger = Ledger(kubernetes)
    move_from_etcd(old, kubernetes, ledger, proxy_port)

    def check(event: str) -> None:
        ledger.wait_for_writes()
        ledger.check_stored()
        kubernetes.check_controllers()
        patroni.check_primary()
        say(f"{event}: {ledger.failures} writes failed, and the longest pause was {ledger.longest_pause:.1f} s")
        ledger.failures, ledger.longest_pause = 0, 0.0

    with in_background(ledger.watch):
        ledger.failures = 0
        with in_background(ledger.write):
            check("without faults")
            for keyspace in map(old.keyspace, TENANTS):
                old.run("ctl", "move", keyspace["shard"], 3 - keyspace["gid"], "--wait")
                check(f"moved the shard of {keyspace['name']}")
            for name in TENANTS:
                old.kill_leader(old.keyspace(name)["gid"])
                check(f"killed the leader of {name}")
                old.start()
            old.run("migration", "cutover", "--to", new.env["FLOTILLA_ENDPOINTS"])
            check("cut over")
            old.stop()
            # A lease that was no longer kept alive would have expired by then.
            patroni.check_primary(PATRONI_TTL_SECONDS + 5)
            check("stopped the old cluster")
        wait_until("the watcher has seen every write", lambda: ledger.seen == ledger.check_stored())
    new.run("check")
    say(f"passed: {len(ledger.acknowledged)} acknowledged writes and their events, and one primary throughout")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    say(f"logs are in {DIR}")
    with cleanup:
        main()
    shutil.rmtree(DIR)
