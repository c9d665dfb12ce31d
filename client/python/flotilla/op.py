"""The operations of `Client.txn`. Each behaves like the method of `Client` that has its name."""

from . import flotilla_pb2 as pb
from ._arguments import Data, to_bytes, to_ttl_ms


def get(key: Data) -> pb.Operation:
    """Reads a key."""
    return pb.Operation(get=pb.GetRequest(key=to_bytes(key)))


def put(key: Data, value: Data, *, ttl: float | None = None) -> pb.Operation:
    """Sets a key, which expires after `ttl` seconds or never."""
    return pb.Operation(put=pb.PutRequest(key=to_bytes(key), value=to_bytes(value), ttl_ms=to_ttl_ms(ttl)))


def append(key: Data, value: Data) -> pb.Operation:
    """Appends to a key's value."""
    return pb.Operation(append=pb.AppendRequest(key=to_bytes(key), value=to_bytes(value)))


def delete(key: Data) -> pb.Operation:
    """Deletes a key."""
    return pb.Operation(delete=pb.DeleteRequest(key=to_bytes(key)))


def increment(key: Data, delta: int = 1, *, ttl: float | None = None) -> pb.Operation:
    """Adds to a counter. If that creates the key, it expires after `ttl` seconds or never."""
    return pb.Operation(increment=pb.IncrementRequest(key=to_bytes(key), delta=delta, ttl_ms=to_ttl_ms(ttl)))


def expire(key: Data, ttl: float | None) -> pb.Operation:
    """Makes a key expire after `ttl` seconds, or never."""
    if ttl is None:
        return pb.Operation(expire=pb.ExpireRequest(key=to_bytes(key), clear=True))
    return pb.Operation(expire=pb.ExpireRequest(key=to_bytes(key), ttl_ms=to_ttl_ms(ttl)))
