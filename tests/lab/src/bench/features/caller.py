"""The caller of the rows python-*. Its arguments are flotilla or etcd, the endpoints, put or get, and the threads.

For each line of its input, it works for that many seconds, and prints its number of operations.
"""

import random
import string
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import flotilla
import grpc

API, ENDPOINTS, CALL, THREADS = sys.argv[1:]
KEYS = [b"key:%08d" % index for index in range(100)]
VALUE = "".join(random.choices(string.ascii_letters, k=256)).encode()


class Flotilla:
    def __init__(self) -> None:
        self.client = flotilla.Client(ENDPOINTS)

    def put(self, key: bytes) -> None:
        self.client.put(key, VALUE)

    def has_value(self, key: bytes) -> bool:
        found = self.client.get(key)
        return found is not None and found.value == VALUE


class Etcd:
    """Plain grpcio, with messages that are encoded here: field 1 is the key, and field 2 has 256 bytes."""

    def __init__(self) -> None:
        self.channel = grpc.insecure_channel(ENDPOINTS)

    def put(self, key: bytes) -> None:
        self.call("Put", key, b"\x12\x80\x02" + VALUE)

    def has_value(self, key: bytes) -> bool:
        return VALUE in self.call("Range", key, b"")

    def call(self, method: str, key: bytes, fields: bytes) -> bytes:
        request = bytes([0x0A, len(key)]) + key + fields
        response: bytes = self.channel.unary_unary(f"/etcdserverpb.KV/{method}")(request, timeout=10)
        return response


def check(key: bytes) -> None:
    if not store.has_value(key):
        raise ValueError(f"{key!r} is missing or has a wrong value")


def work(deadline: float) -> int:
    """Returns the number of operations, which is at least one."""
    operations = 0
    while True:
        (store.put if CALL == "put" else check)(random.choice(KEYS))
        operations += 1
        if time.monotonic() >= deadline:
            return operations


store = Etcd() if API == "etcd" else Flotilla()
with ThreadPoolExecutor(int(THREADS)) as pool:
    list(pool.map(store.put, KEYS))
    check(KEYS[0])
    for line in sys.stdin:
        print(sum(pool.map(work, [time.monotonic() + float(line)] * int(THREADS))), flush=True)
