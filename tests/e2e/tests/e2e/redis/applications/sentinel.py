"""Passes jobs from redis-py through Sidekiq to ioredis, all of which find their server by Sentinel.

    sentinel.py NODEJS HOST:PORT HOST:PORT HOST:PORT

The first node is both the primary and the first sentinel. The program prints "ready" once all clients use it. The
end of its input says that the node has failed.
"""

import atexit
import contextlib
import itertools
import json
import os
import subprocess
import sys
import time

import redis
import workers

DATABASE = 7
NODES = [(host, int(port)) for host, port in (address.split(":") for address in sys.argv[2:])]


def sentinel(nodes, service):
    return redis.Sentinel(nodes, min_other_sentinels=2, sentinel_kwargs={"client_name": service})


def wait_for_primary(nodes, service):
    """Returns the primary, once all `nodes` agree on one of them."""
    while True:
        named = {redis.Redis(*node).sentinel_get_master_addr_by_name(service, True) for node in nodes}
        if len(named) == 1 and (primary := sentinel(nodes, service).discover_master(service)) in nodes:
            return primary
        time.sleep(0.1)


def pass_job(client, number, primary):
    """Returns when Sidekiq and ioredis have handled the job, and all clients have a connection to `primary`."""
    job = json.dumps({"class": "Record", "args": [number], "jid": str(number), "queue": "default"})
    while True:
        with contextlib.suppress(redis.ConnectionError, redis.TimeoutError, redis.exceptions.ClusterDownError):
            client.lpush("queue:default", job)
            if client.blpop(f"received:{number}", 1):
                break
    clients = [it for it in client.client_list() if it["db"] == str(DATABASE)]
    # A proxy may be in front of the node.
    address = redis.Redis(*primary).client_info()["laddr"]
    assert {it["laddr"] for it in clients} == {address}, (address, clients)


def use_replicas(nodes, service):
    """Reads with the clients that prefer a replica."""
    before = int(sentinel(nodes, service).slave_for(service).get("predis") or 0)
    subprocess.run(["php", "sentinel.php", service, *sys.argv[2:]], cwd=os.path.dirname(__file__), check=True)
    assert int(sentinel(nodes, service).slave_for(service).get("predis")) == before + 1


while any(len(redis.Redis(*node).sentinel_sentinels("mymaster", True)) < 2 for node in NODES):
    time.sleep(0.1)
service = next(it for it in map("service{}".format, itertools.count()) if wait_for_primary(NODES, it) == NODES[0])
os.environ["SENTINELS"] = json.dumps([{"host": host, "port": port} for host, port in NODES])
for command in (["sidekiq", "-c", "1", "-r", "./sidekiq_app.rb"], [sys.argv[1], "sentinel.js"]):
    atexit.register(workers.stop, workers.start(command, f"redis://{service}/{DATABASE}"))
client = sentinel(NODES, service).master_for(service, db=DATABASE)
events = redis.Redis(*NODES[1]).pubsub(ignore_subscribe_messages=True)
events.subscribe("+switch-master")
pass_job(client, 1, NODES[0])
use_replicas(NODES, service)
print("ready", flush=True)

sys.stdin.read()
primary = wait_for_primary(NODES[1:], service)
switch = " ".join(map(str, [service, *NODES[0], *primary])).encode()
assert any(event["data"] == switch for event in events.listen())
pass_job(client, 2, primary)
use_replicas(NODES[1:], service)
