"""Counts in a hash and works off a queue through healthy nodes, while the leader of those keys fails.

    failover.py HASHTAG SOCKET_TIMEOUT HOST:PORT...

The clients have redis-py's default retries: they resend a command if its connection closes or its reply is
overdue. SOCKET_TIMEOUT is in seconds, or `default`.

The program prints `ready`, and reads a line once the leader has failed. It prints `served` when all clients have
made progress without that node. At the end of its input, which says that the node is back, it checks the results.
"""

import itertools
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import redis

HASHTAG, SOCKET_TIMEOUT, *ADDRESSES = sys.argv[1:]
OPTIONS = {} if SOCKET_TIMEOUT == "default" else {"socket_timeout": float(SOCKET_TIMEOUT)}
HASH, QUEUE = f"{{{HASHTAG}}}counts", f"{{{HASHTAG}}}jobs"
# Longer than the other nodes wait for a silent one.
FAULT_SECONDS = 4
# The time for the node that is back to commit what it had been sent.
AFTERMATH_SECONDS = 1
THINK_SECONDS = 0.01

served, finished = threading.Event(), threading.Event()
problems, pushed, popped = [], [], []
last_values = {}


def connect(number):
    host, port = ADDRESSES[number % len(ADDRESSES)].rsplit(":", 1)
    return redis.Redis(host, int(port), decode_responses=True, socket_connect_timeout=120, **OPTIONS)


def expect(description, actual, expected):
    if actual != expected:
        problems.append(f"{description}: {actual} instead of {expected}")


def set_field(client, number, step):
    client.hset(HASH, number, step)
    last_values[number] = step
    expect(f"field {number} after HSET", int(client.hget(HASH, number)), step)


def increment_field(client, number, _step):
    expected = last_values.get(number, 0) + 1
    last_values[number] = client.hincrby(HASH, number)
    expect(f"HINCRBY of field {number}", last_values[number], expected)


def push(client, number, step):
    client.lpush(QUEUE, f"{number}:{step}")
    pushed.append(f"{number}:{step}")


def pop(client, _number, _step):
    if reply := client.brpop(QUEUE, timeout=1):
        popped.append(reply[1])


# Each client's operation, and the event that stops it. A later HSET would hide one that has come back.
CLIENTS = (
    [(set_field, served)] * 6 + [(increment_field, finished)] * 4 + [(push, finished)] * 4 + [(pop, finished)] * 16
)
steps = [0] * len(CLIENTS)


def run_client(number):
    operation, stop = CLIENTS[number]
    client = connect(number)
    connection = client.client_id()
    slowest = 0
    for step in itertools.count(1):
        started = time.monotonic()
        operation(client, number, step)
        slowest = max(slowest, time.monotonic() - started)
        steps[number] = step
        if stop.wait(THINK_SECONDS):
            break
    expect(f"the connection of client {number} (slowest step: {slowest:.1f} s)", client.client_id(), connection)


def wait_for_steps(clients, count):
    wanted = [step + count for step in steps]
    while any(step < goal for step, goal in zip(steps, wanted, strict=True)):
        for client in clients:
            if client.done():
                client.result()
        time.sleep(0.05)


def run_clients():
    with ThreadPoolExecutor(len(CLIENTS)) as pool:
        clients = [pool.submit(run_client, number) for number in range(len(CLIENTS))]
        try:
            wait_for_steps(clients, 10)
            print("ready", flush=True)
            sys.stdin.readline()
            time.sleep(FAULT_SECONDS)
            wait_for_steps(clients, 2)
            served.set()
            print("served", flush=True)
            sys.stdin.read()
            time.sleep(AFTERMATH_SECONDS)
        finally:
            served.set()
            finished.set()
    for client in clients:
        client.result()


def check_results():
    client = connect(0)
    for number, value in last_values.items():
        expect(f"field {number} at the end", int(client.hget(HASH, number)), value)
    delivered = Counter(popped + client.lrange(QUEUE, 0, -1))
    expect("lost jobs", list(Counter(pushed) - delivered), [])
    expect("doubled jobs", list(delivered - Counter(pushed)), [])


run_clients()
check_results()
sys.exit("\n".join(problems) if problems else 0)
