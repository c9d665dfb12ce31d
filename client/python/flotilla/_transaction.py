"""Optimistic transactions: the commit compares the version of every key that was read."""

import time
import uuid
from collections.abc import Callable
from typing import TypeVar

from . import compare, op
from . import flotilla_pb2 as pb
from ._arguments import Data, to_bytes
from ._errors import FlotillaError
from ._transport import Transport, backoff

T = TypeVar("T")


class Transaction:
    """The reads and buffered writes of one run of the function of `Client.transact`. It is not thread-safe."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._reads: dict[bytes, pb.GetResponse] = {}
        self._writes: dict[bytes, pb.Operation] = {}
        self._has_ended = False

    def get(self, key: Data) -> bytes | None:
        """Returns the key's value after this transaction's writes so far, or `None` if it does not exist."""
        key = self._access(key)
        if key in self._writes:
            write = self._writes[key]
            return write.put.value if write.HasField("put") else None
        read = self._read(key)
        return read.value if read.found else None

    def version(self, key: Data) -> int:
        """Returns the key's version before this transaction's writes, or 0 if it does not exist.

        This is a read, so writes that depend on `version(lock.key) == lock.token` commit only under that lock.
        """
        return self._read(self._access(key)).version

    def put(self, key: Data, value: Data, *, ttl: float | None = None) -> None:
        """Sets the key at the commit. It expires `ttl` seconds later, or never."""
        self._writes[self._access(key)] = op.put(key, value, ttl=ttl)

    def delete(self, key: Data) -> None:
        """Deletes the key at the commit."""
        self._writes[self._access(key)] = op.delete(key)

    def _read(self, key: bytes) -> pb.GetResponse:
        if key not in self._reads:
            self._reads[key] = self._transport.call("Get", pb.GetRequest(key=key), pb.GetResponse)
        return self._reads[key]

    def _access(self, key: Data) -> bytes:
        if self._has_ended:
            raise RuntimeError("the transaction has ended: use it only until the function of transact returns")
        return to_bytes(key)

    def _commit(self) -> bool:
        self._has_ended = True
        # One linearizable read is consistent by itself.
        if len(self._reads) <= 1 and not self._writes:
            return True
        compares = [compare.version(key, read.version) for key, read in self._reads.items()]
        request = pb.TxnRequest(compares=compares, then_ops=self._writes.values())
        request.idempotency_key = uuid.uuid4().hex
        return self._transport.call("Txn", request, pb.TxnResponse, is_write=bool(self._writes)).succeeded


def transact(transport: Transport, function: Callable[[Transaction], T]) -> T:
    deadline = time.monotonic() + transport.timeout
    for delay in backoff():
        transaction = Transaction(transport)
        try:
            result = function(transaction)
        except FlotillaError:
            raise
        except Exception:
            # The function may have failed only because it saw keys from different moments.
            transaction._writes.clear()
            if transaction._commit():
                raise
        else:
            if transaction._commit():
                return result
        if time.monotonic() + delay >= deadline:
            break
        time.sleep(delay)
    message = (
        f"the transaction conflicted with other writers for {transport.timeout} s and had no effect: retry, "
        "or read fewer keys that change often"
    )
    raise FlotillaError("CONFLICT", message)
