"""Runs the services of deploy/docker/compose.yaml. Usage: compose.py FLOTILLA"""

import os

import yaml
from sandbox import (
    REPOSITORY, SCRATCH, Container, attempt, eventually, forward_port, image_user, redis_reply, run, run_isolated,
)

SERVICES = yaml.safe_load((REPOSITORY / "deploy/docker/compose.yaml").read_text())["services"]
NODES = [name for name in SERVICES if name != "init"]
running = {}


def start(name):
    service, mounts = SERVICES[name], []
    for volume, target in (volume.split(":") for volume in service.get("volumes", [])):
        # Docker gives a new volume the owner of the directory in the image.
        source = SCRATCH / "volumes" / volume
        source.mkdir(parents=True, exist_ok=True)
        os.chown(source, *image_user())
        mounts.append((source, target, False))
    running[name] = Container(name, service["command"], service["environment"], mounts)


def is_healthy(name):
    kind, *command = SERVICES[name]["healthcheck"]["test"]
    assert kind == "CMD"
    return running[name].exec(*command).returncode == 0


def test():
    for name in NODES:
        for address, published, port in (port.split(":") for port in SERVICES[name]["ports"]):
            assert address == "127.0.0.1", "a cluster without TLS must be published only on loopback"
            forward_port(int(published), lambda name=name, port=port: (running[name].address, int(port)))
        start(name)
    eventually("node 1 listens", lambda: attempt("curl", "--fail", "http://127.0.0.1:7201/healthz").returncode == 0)
    assert not is_healthy("node1"), "the health check passes before the cluster exists"
    start("init")
    running["init"].wait()
    eventually("all nodes are healthy", lambda: all(map(is_healthy, NODES)))
    assert running["node1"].exec("flotilla", "put", "greeting", "hello").returncode == 0
    eventually("the cluster is healthy", lambda: running["node1"].exec("flotilla", "status").returncode == 0)
    assert redis_reply("127.0.0.1", 7302) == "$5"
    run("flotilla", "--timeout=2m", "ctl", "leave", "2", "--wait")

    # `docker compose down` and `up`. The containers get new addresses, and `init` runs again.
    for name in NODES:
        running[name].stop()
    for name in ["init", *NODES]:
        start(name)
    running["init"].wait()
    assert "nothing was changed" in running["init"].log.read_text()
    eventually("all nodes are healthy again", lambda: all(map(is_healthy, NODES)))
    assert run("flotilla", "--timeout=2m", "get", "greeting") == "hello\n"
    assert run("curl", "--fail", "http://127.0.0.1:7203/v1/kv/greeting") == "hello"
    # This is refused if `init` has brought the group back.
    run("flotilla", "--timeout=2m", "ctl", "join", "2=1,2,3")
    assert "environment variable" not in running["node1"].log.read_text(), "a variable has no effect"


run_isolated(test)
