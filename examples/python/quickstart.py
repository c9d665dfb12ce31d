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


def transfer(kv, source, target, amount):
    """Moves an amount between two keys of any shards, unless the source has too little."""
    while True:
        found = retry(kv.Get, pb.GetRequest(key=source))
        if int(found.value or 0) < amount:
            return False
        request = pb.TxnRequest(
            compares=[pb.Compare(key=source, expected_version=found.version)],
            then_ops=[
                pb.Operation(increment=pb.IncrementRequest(key=source, delta=-amount)),
                pb.Operation(increment=pb.IncrementRequest(key=target, delta=amount)),
            ],
            idempotency_key=str(uuid.uuid4()),
        )
        # If another writer has changed the source since the get, read it again.
        if retry(kv.Txn, request).succeeded:
            return True


def watch(kv, prefix):
    """Yields the responses of a watch, and resumes it from its last cursor after a transient failure."""
    cursor = ""
    while True:
        try:
            for response in kv.Watch(pb.WatchRequest(prefix=prefix, cursor=cursor)):
                cursor = response.cursor
                yield response
        except grpc.RpcError as error:
            if error.code() not in TRANSIENT:
                raise
            time.sleep(1)


def transfer_and_watch(kv):
    ada, bob = b"python/account/ada", b"python/account/bob"
    kv.Put(pb.PutRequest(key=ada, value=b"100"))

    # The first response says that the watch is established: it reports every later write.
    responses = watch(kv, b"python/account/")
    next(responses)
    print("transferred:", transfer(kv, ada, bob, 30))
    balances = {}
    while len(balances) < 2:
        balances.update((event.key, event.value) for event in next(responses).events)
    print("changed:", balances[ada].decode(), balances[bob].decode())

    kv.Txn(pb.TxnRequest(then_ops=[pb.Operation(delete=pb.DeleteRequest(key=key)) for key in (ada, bob)]))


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

    transfer_and_watch(kv)


if __name__ == "__main__":
    main()
