"""Applications that know nothing of a cutover. The arguments are a load balancer's ports for gRPC, HTTP and Redis.

The Python client has the old nodes' addresses, and must raise no error. The others keep one connection each, never
close it, and repeat what has failed.
"""

import http.client
import json
import os
import ssl
import sys
import threading
import time
import traceback

import grpc
import redis

import flotilla
from flotilla import flotilla_pb2 as pb
from flotilla.flotilla_pb2_grpc import KvStub

GRPC_PORT, HTTP_PORT, REDIS_PORT = map(int, sys.argv[1:])
CA_CERT, TOKEN = os.environ["FLOTILLA_CA_CERT"], os.environ["FLOTILLA_TOKEN"]
PAUSE_SECONDS = 0.05
FAILURES = (OSError, http.client.HTTPException, grpc.RpcError, redis.RedisError)


def fail(error):
    traceback.print_exception(error.exc_value)
    os._exit(1)


def repeat(function, *arguments):
    while True:
        try:
            return function(*arguments)
        except FAILURES:
            time.sleep(PAUSE_SECONDS)


def start(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, name=function.__name__, daemon=True)
    thread.start()
    return thread


def wait_until(condition, describe):
    deadline = time.monotonic() + 80
    while not condition():
        assert time.monotonic() < deadline, describe()
        time.sleep(PAUSE_SECONDS)


class Http(http.client.HTTPSConnection):
    def __init__(self):
        super().__init__("127.0.0.1", HTTP_PORT, context=ssl.create_default_context(cafile=CA_CERT))

    def call(self, method, path, **headers):
        try:
            self.request(method, path, headers={"Authorization": f"Bearer {TOKEN}", **headers})
            response = self.getresponse()
        except FAILURES:
            self.close()
            raise
        if response.status != 200:
            error = json.load(response)
            assert error["retryable"] or error["code"] == "OUTCOME_UNKNOWN", error
            raise http.client.HTTPException(error)
        return response


def connect_redis():
    # After a timeout, the library would repeat a write that may have been applied.
    return redis.Redis("127.0.0.1", REDIS_PORT, password=TOKEN, ssl=True, ssl_ca_certs=CA_CERT, socket_timeout=None)


threading.excepthook = fail
client = flotilla.Client.from_env(timeout=80)
web, cache = Http(), connect_redis()
with open(CA_CERT, "rb") as file:
    stub = KvStub(grpc.secure_channel(f"127.0.0.1:{GRPC_PORT}", grpc.ssl_channel_credentials(file.read())))


def increment_by_grpc(key, number):
    request = pb.IncrementRequest(key=key.encode(), delta=1, idempotency_key=f"{key}/{number}")
    return stub.Increment(request, metadata=[("authorization", f"Bearer {TOKEN}")]).value


def increment_by_http(key, number):
    response = web.call("POST", f"/v1/increment/{key}", **{"Idempotency-Key": f"{key}/{number}"})
    return int(json.load(response)["value"])


INCREMENTS = {
    "ledger/python": lambda key, _: client.increment(key),
    "ledger/grpc": increment_by_grpc,
    "ledger/http": increment_by_http,
    "ledger/redis": lambda key, _: cache.incr(key),
}
ledgers = dict.fromkeys(INCREMENTS, 0)
stop = threading.Event()


def keep_ledger(key):
    while not stop.wait(PAUSE_SECONDS):
        total = repeat(INCREMENTS[key], key, ledgers[key] + 1)
        assert total == ledgers[key] + 1, f"{key} is {total} after {ledgers[key] + 1} writes"
        ledgers[key] = total


def wait_for_writes():
    before = dict(ledgers)
    wait_until(lambda: all(ledgers[key] >= before[key] + 3 for key in ledgers), lambda: (before, ledgers))


# Each of these waits for something that happens only in the new cluster.
def subscriber():
    subscription = connect_redis().pubsub(ignore_subscribe_messages=True)
    repeat(subscription.subscribe, "news")
    assert repeat(lambda: next(subscription.listen()))["data"] == b"moved"


def list_worker():
    assert repeat(connect_redis().blpop, "jobs") == (b"jobs", b"moved")


def stream_worker():
    worker = connect_redis()
    assert "moved" in str(repeat(lambda: worker.xread({"stream": 0}, block=0)))


def lock_waiter():
    response = repeat(Http().call, "POST", "/v1/lock/locks/python?holder=http&ttl=1m&wait=10m")
    assert json.load(response)["token"] > lock.token


def http_watcher():
    connection = Http()
    while not repeat(lambda: any(b"moved" in line for line in connection.call("GET", "/v1/watch?key=state&list=true"))):
        pass


def python_watcher():
    resets = 0
    for event in (event for batch in watch for event in batch.events):
        resets += event.kind == pb.Event.RESET_ALL
        if event.value == b"moved":
            assert resets >= 2, "the watch has not listed again"
            return


lock = client.lock("locks/python")
client.put("state", "old")
watch = client.watch(key="state", list=True)
writers = [start(keep_ledger, key) for key in ledgers]
waiters = list(map(start, [subscriber, list_worker, stream_worker, lock_waiter, http_watcher, python_watcher]))
producer = connect_redis()
wait_until(lambda: repeat(producer.pubsub_numsub, "news")[0][1], lambda: "there is no subscriber")
wait_for_writes()
print("ready", flush=True)

input()
wait_for_writes()
lock.release()
client.put("state", "moved")
repeat(producer.rpush, "jobs", "moved")
repeat(producer.xadd, "stream", {"state": "moved"})
wait_until(lambda: repeat(producer.publish, "news", "moved"), lambda: "the subscriber has not moved")
stop.set()
wait_until(lambda: not any(thread.is_alive() for thread in writers + waiters), lambda: writers + waiters)
print(json.dumps(ledgers), flush=True)
