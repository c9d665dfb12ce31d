"""Uses Flotilla from Python, with stubs that are generated from flotilla.proto.

Start a cluster with `make up`, then run these commands in the root of the repository:

    pip install grpcio grpcio-tools
    python -m grpc_tools.protoc -I proto/proto --python_out=examples/python \
        --grpc_python_out=examples/python flotilla.proto
    python examples/python/quickstart.py
"""

import os
import pathlib
import time
import uuid

import grpc

import flotilla_pb2 as pb
import flotilla_pb2_grpc

# A write may have been applied after the first two, so they need an idempotency key.
TRANSIENT = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.RESOURCE_EXHAUSTED)


def read(variable):
    if variable not in os.environ:
        raise SystemExit("set FLOTILLA_CERT and FLOTILLA_KEY, or set FLOTILLA_TOKEN")
    return pathlib.Path(os.environ[variable]).read_bytes()


def connect():
    # Any one node serves every key.
    address = os.environ.get("FLOTILLA_ENDPOINTS", "127.0.0.1:7101").split(",")[0]
    if "FLOTILLA_CA_CERT" not in os.environ:
        return grpc.insecure_channel(address)
    if "FLOTILLA_TOKEN" not in os.environ:
        tls = grpc.ssl_channel_credentials(read("FLOTILLA_CA_CERT"), read("FLOTILLA_KEY"), read("FLOTILLA_CERT"))
        return grpc.secure_channel(address, tls)
    tls = grpc.ssl_channel_credentials(read("FLOTILLA_CA_CERT"))
    token = grpc.access_token_call_credentials(os.environ["FLOTILLA_TOKEN"])
    return grpc.secure_channel(address, grpc.composite_channel_credentials(tls, token))


def retry(call, request, attempts=5):
    for attempt in range(1, attempts + 1):
        try:
            return call(request, timeout=10)
        except grpc.RpcError as error:
            if error.code() not in TRANSIENT or attempt == attempts:
                raise
            time.sleep(1)


def main():
    kv = flotilla_pb2_grpc.KvStub(connect())

    kv.Put(pb.PutRequest(key=b"python/greeting", value=b"hello"))
    found = kv.Get(pb.GetRequest(key=b"python/greeting"))
    print("greeting:", found.value.decode())

    # Two writers have read the same version. Only the first may replace it.
    for value in ("hello, world", "hello, moon"):
        request = pb.CompareAndSetRequest(key=b"python/greeting", expected_version=found.version, value=value.encode())
        print(f"{value}:", "written" if kv.CompareAndSet(request).succeeded else "conflict")

    # With an idempotency key a write is safe to repeat. This one is sent twice and counts once.
    kv.Put(pb.PutRequest(key=b"python/visits", value=b"0"))
    visit = pb.IncrementRequest(key=b"python/visits", idempotency_key=str(uuid.uuid4()))
    retry(kv.Increment, visit)
    print("visits:", retry(kv.Increment, visit).value)

    kv.Put(pb.PutRequest(key=b"python/session", value=b"ada", ttl_ms=30 * 60 * 1000))

    for page in kv.Scan(pb.ScanRequest(prefix=b"python/")):
        for entry in page.entries:
            print(entry.key.decode(), "=", entry.value.decode())


if __name__ == "__main__":
    main()
