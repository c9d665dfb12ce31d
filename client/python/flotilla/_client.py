"""The client's methods. flotilla.proto documents the calls that they make and the messages that they return."""

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Self, TypeVar

from . import flotilla_pb2 as pb
from . import op
from ._arguments import Data, to_addresses, to_bytes, to_ttl_ms
from ._endpoint import Tls
from ._lock import Lock
from ._results import Entry
from ._transaction import Transaction, transact
from ._transport import Stream, Transport
from ._watch import Watch

T = TypeVar("T")

ENDPOINTS_DEFAULT = "127.0.0.1:7101,7102,7103"
# Retries must end well within the 10 minutes for which the cluster remembers an idempotency key.
TIMEOUT_SECONDS_MAX = 300


class Client:
    """A client of one cluster, and of its successor after a cutover.

    Threads may share it, but a forked process must create its own.

    Keys and values are `bytes`, or `str` that is encoded as UTF-8. Durations are in seconds. A failed call raises
    `FlotillaError`, and had no effect unless that is an `OutcomeUnknownError`. Retries apply a write at most once,
    because they share its `idempotency_key`, which is random unless the caller passes one.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str] = ENDPOINTS_DEFAULT,
        *,
        timeout: float = 10,
        ca_cert: str | Path | None = None,
        cert: str | Path | None = None,
        key: str | Path | None = None,
        token: str | None = None,
    ) -> None:
        """Creates a client, which connects at its first call.

        `endpoints` are the `host:port` addresses of the nodes to use, as a list or separated by commas.
        `timeout` limits each call with its retries, and one of several nodes gets a third of it.
        `ca_cert` is the path of a PEM file, and turns TLS on. The user is identified by `token`, or by the PEM
        files `cert` and `key`. The client reads the files again whenever it retries a call. Raises `ValueError`
        for invalid arguments and `OSError` for an unreadable file.
        """
        if not 0 < timeout <= TIMEOUT_SECONDS_MAX:
            raise ValueError(f"the timeout is {timeout}: it must be positive and at most {TIMEOUT_SECONDS_MAX} s")
        if bool(cert) != bool(key):
            raise ValueError("a client certificate needs its private key: pass both cert and key")
        tls = None
        if ca_cert:
            if token:
                token = token.strip()
                if not (token.isascii() and token.isprintable()):
                    raise ValueError("the token is not one line of ASCII: pass what `flotilla user add` printed")
            tls = Tls(ca_cert, key, cert, token)
        elif cert or token:
            raise ValueError("a token or a client certificate needs TLS: also pass ca_cert")
        self._transport = Transport(to_addresses(endpoints), timeout, tls)

    @classmethod
    def from_env(cls, *, timeout: float = 10) -> Self:
        """Creates a client from the variables of the command line.

        They are FLOTILLA_ENDPOINTS, FLOTILLA_CA_CERT, FLOTILLA_CERT, FLOTILLA_KEY and FLOTILLA_TOKEN.
        """
        return cls(
            os.environ.get("FLOTILLA_ENDPOINTS", ENDPOINTS_DEFAULT),
            timeout=timeout,
            ca_cert=os.environ.get("FLOTILLA_CA_CERT"),
            cert=os.environ.get("FLOTILLA_CERT"),
            key=os.environ.get("FLOTILLA_KEY"),
            token=os.environ.get("FLOTILLA_TOKEN"),
        )

    def get(self, key: Data, *, stale: bool = False) -> pb.GetResponse | None:
        """Returns the key's `value`, `version` and `ttl_ms`, or `None` if it does not exist.

        The read is linearizable. With `stale` it needs no quorum, and the result may be arbitrarily old.
        """
        response = self._transport.call("Get", pb.GetRequest(key=to_bytes(key), stale=stale), pb.GetResponse)
        return response if response.found else None

    def put(self, key: Data, value: Data, *, ttl: float | None = None, idempotency_key: str | None = None) -> int:
        """Sets the key, which expires after `ttl` or never. Returns its new version."""
        request = op.put(key, value, ttl=ttl).put
        return self._transport.write("Put", request, pb.PutResponse, idempotency_key).version

    def append(self, key: Data, value: Data, *, idempotency_key: str | None = None) -> int:
        """Appends to the key's value, and returns its new version. A missing key counts as empty."""
        request = op.append(key, value).append
        return self._transport.write("Append", request, pb.AppendResponse, idempotency_key).version

    def delete(self, key: Data, *, idempotency_key: str | None = None) -> bool:
        """Deletes the key, and returns whether it existed."""
        request = op.delete(key).delete
        return self._transport.write("Delete", request, pb.DeleteResponse, idempotency_key).found

    def increment(
        self, key: Data, delta: int = 1, *, ttl: float | None = None, idempotency_key: str | None = None
    ) -> int:
        """Adds to a decimal integer, and returns the sum. A missing key counts as 0, and only it gets `ttl`."""
        request = op.increment(key, delta, ttl=ttl).increment
        return self._transport.write("Increment", request, pb.IncrementResponse, idempotency_key).value

    def compare_and_set(
        self,
        key: Data,
        value: Data,
        *,
        expected_version: int,
        ttl: float | None = None,
        idempotency_key: str | None = None,
    ) -> int | None:
        """Like `put` if the key has `expected_version`, which is 0 for a missing key. Otherwise returns `None`."""
        request = pb.CompareAndSetRequest(
            key=to_bytes(key), value=to_bytes(value), expected_version=expected_version, ttl_ms=to_ttl_ms(ttl)
        )
        response = self._transport.write("CompareAndSet", request, pb.CompareAndSetResponse, idempotency_key)
        return response.version if response.succeeded else None

    def expire(self, key: Data, ttl: float | None, *, idempotency_key: str | None = None) -> bool:
        """Makes the key expire after `ttl` or never, which changes its version. Returns whether it exists."""
        request = op.expire(key, ttl).expire
        return self._transport.write("Expire", request, pb.ExpireResponse, idempotency_key).found

    def keep_alive(self, key: Data, ttl: float, *, expected_version: int | None = None) -> bool:
        """Makes the key live for at least `ttl` from now, without a new version or a watch event.

        Returns false if the key does not exist, or does not have `expected_version`.
        """
        if expected_version == 0:
            return False
        request = pb.KeepAliveRequest(key=to_bytes(key), ttl_ms=to_ttl_ms(ttl), expected_version=expected_version)
        return self._transport.call("KeepAlive", request, pb.KeepAliveResponse, is_write=True).found

    def scan(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data = b"",
        limit: int | None = None,
        keys_only: bool = False,
    ) -> Iterator[Entry]:
        """Yields the `key`, `value` and `version` of up to `limit` keys with `prefix`, in byte order.

        `start` is inclusive and `end` exclusive. A range of up to 1,000 keys and 1 MiB that `limit` does not cut
        short is read at one instant, but a longer one is not. A scan has no overall time limit. The `value` of a
        Redis collection is `None`.
        """
        if limit == 0:
            return
        request = pb.ScanRequest(
            prefix=to_bytes(prefix), start=to_bytes(start), end=to_bytes(end), limit=limit, keys_only=keys_only
        )
        with closing(Stream[pb.ScanResponse](self._transport, "Scan", request)) as stream:
            while (page := stream.next()) is not None:
                request.after = page.entries[-1].key
                yield from map(Entry._of, page.entries)
                if limit is not None:
                    request.limit -= len(page.entries)
                    if request.limit == 0:
                        return

    def count(self, prefix: Data = b"") -> int:
        """Returns the number of keys that have `prefix` at one instant. It has no overall time limit."""
        request = pb.CountRequest(prefix=to_bytes(prefix))
        return self._transport.long_call("Count", request, pb.CountResponse).count

    def delete_prefix(self, prefix: Data) -> int:
        """Deletes the keys with `prefix`, which must not be empty, and returns their number.

        It is not atomic, and has no overall time limit. If it is interrupted, it raises `OutcomeUnknownError`,
        and another call deletes the rest.
        """
        request = pb.DeletePrefixRequest(prefix=to_bytes(prefix))
        return self._transport.long_call("DeletePrefix", request, pb.DeletePrefixResponse, is_write=True).deleted

    def txn(
        self,
        *,
        when: Iterable[pb.Compare] = (),
        then: Iterable[pb.Operation] = (),
        otherwise: Iterable[pb.Operation] = (),
        idempotency_key: str | None = None,
    ) -> pb.TxnResponse:
        """Atomically applies `then` if all conditions in `when` hold, and `otherwise` if not.

        The modules `compare` and `op` build the arguments. The response has `succeeded`, and one item of
        `results` for each operation that was applied, as in `results[0].get.value`.
        """
        request = pb.TxnRequest(compares=when, then_ops=then, else_ops=otherwise)
        if all(operation.HasField("get") for operation in (*request.then_ops, *request.else_ops)):
            return self._transport.call("Txn", request, pb.TxnResponse)
        return self._transport.write("Txn", request, pb.TxnResponse, idempotency_key)

    def transact(self, function: Callable[[Transaction], T]) -> T:
        """Runs `function` as a strictly serializable transaction, and returns its result.

        If another writer has changed a key that it read, it runs again, so it should have no other effects. If it
        raises an exception, nothing is written. Conflicts for a whole timeout fail with the reason `CONFLICT`.
        To make the call safe to repeat after `OutcomeUnknownError`, have `function` write a key that names the
        request, and do nothing if that key exists.
        """
        return transact(self._transport, function)

    def lock(self, key: Data, *, ttl: float = 30, wait: float | None = None) -> Lock:
        """Acquires the lock `key`, which expires after `ttl` unless this process renews it. It is not reentrant.

        Waiters get the lock in order of arrival.

        `ttl` is from 1 second to 1 day. Raises `LockHeldError` if another holder keeps the lock for `wait`. With
        `None` it waits without a limit, also through an outage once it has found the lock held. If a node fails
        during the call, the key may stay locked without a holder for one `ttl`. Keep the result: a lock that is
        garbage collected is released.
        """
        return Lock(self._transport, to_bytes(key), ttl, wait)

    def watch(
        self,
        prefix: Data = b"",
        *,
        key: Data | None = None,
        start: Data = b"",
        end: Data = b"",
        cursor: str = "",
        keys_only: bool = False,
        list: bool = False,
    ) -> Watch:
        """Watches one `key`, or the keys that `scan` would select, without gaps or duplicates.

        The watch reports every write that starts after this method returns, or every change after `cursor`. With
        `list` it first reports the existing keys, and lists them again instead of raising `CompactedError`.
        """
        if key is not None and not key:
            raise ValueError("the key to watch is empty: omit it to watch all keys")
        request = pb.WatchRequest(
            key=to_bytes(key or b""),
            prefix=to_bytes(prefix),
            start=to_bytes(start),
            end=to_bytes(end),
            cursor=cursor,
            keys_only=keys_only,
            list=list,
        )
        return Watch(self._transport, request)

    def close(self) -> None:
        """Closes the connections, as the end of a `with` block does. Calls fail, and held locks are lost."""
        self._transport.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
