"""Locks that renew themselves."""

import copy
import logging
import math
import os
import socket
import threading
import time
import uuid
import weakref
from contextlib import suppress
from typing import Self

from . import flotilla_pb2 as pb
from ._arguments import to_ttl_ms
from ._errors import FlotillaError, LockHeldError, LockLostError
from ._transport import ATTEMPT_SHARE, PAUSE_SECONDS_MIN, TRANSIENT_REASONS, Transport

# The range of the TTL, as in the Rust client. A shorter one could not be renewed in time.
TTL_SECONDS_MIN = 1
TTL_SECONDS_MAX = 24 * 3600
# The parts of the TTL after which a lock is renewed, and after which it counts as lost. Both start when the last
# successful renewal was sent. The rest of the TTL is the holder's time to stop.
RENEW_AFTER = 1 / 4
LOST_AFTER = 3 / 4


class Lock:
    """An acquired lock, from `Client.lock`. A thread renews it until `release` or the end of a `with` block.

    If the program drops the object instead, that thread releases the lock within a quarter of the TTL.

    `token` is the fencing token, which is the version of `key`. The event `lost` is set once a renewal finds
    the key changed, or none has succeeded for three quarters of the TTL. A stalled process notices that too
    late, so guard writes with `compare.version(lock.key, lock.token)` or `Transaction.version`.
    """

    def __init__(self, transport: Transport, key: bytes, ttl: float, wait: float | None) -> None:
        if not TTL_SECONDS_MIN <= ttl <= TTL_SECONDS_MAX:
            raise ValueError(f"the lock's TTL is {ttl} s: use 1 second to 1 day")
        self.key = key
        self.lost = threading.Event()
        self._transport = transport
        self._ttl = ttl
        self._released = threading.Event()
        # The holder is unique, so a repeated request recognizes its own lock and no other.
        holder = f"{socket.gethostname()[:64]}:{os.getpid()}:{uuid.uuid4().hex}"
        deadline = math.inf if wait is None else time.monotonic() + wait
        while True:
            self.token = self._acquire(holder, deadline)
            # The TTL began at an unknown moment of the wait. A renewal gives it a known start.
            self._renewed_at = time.monotonic()
            try:
                if self._renew():
                    break
            except BaseException:
                with suppress(FlotillaError):
                    self.release()
                raise
            if time.monotonic() >= deadline:
                raise FlotillaError("UNAVAILABLE", f"the lock {key!r} ended before its first renewal: raise its TTL")
        # The thread works on a copy with the same events, so that it does not keep this object alive.
        renew = copy.copy(self)._keep_renewing
        threading.Thread(target=renew, args=[weakref.ref(self)], name="flotilla-lock", daemon=True).start()

    def release(self) -> None:
        """Releases the lock. Further calls do nothing.

        Raises `LockLostError` if the lock was lost. After another `FlotillaError` it expires with its TTL.
        """
        if self._released.is_set():
            return
        self._released.set()
        # Unlike `Unlock`, this takes an idempotency key, so a retry can tell its own release from a loss.
        request = pb.CompareAndSetRequest(key=self.key, expected_version=self.token, delete=True)
        request.idempotency_key = uuid.uuid4().hex
        try:
            if not self._transport.call("CompareAndSet", request, pb.CompareAndSetResponse, is_write=True).succeeded:
                self.lost.set()
        except FlotillaError:
            if not self.lost.is_set():
                raise
        if self.lost.is_set():
            raise self._lost_error()

    def _acquire(self, holder: str, deadline: float) -> int:
        request = pb.LockRequest(key=self.key, holder=holder, ttl_ms=to_ttl_ms(self._ttl))
        has_reached_cluster = False
        while True:
            wait = min(deadline - time.monotonic(), self._transport.timeout * ATTEMPT_SHARE / 2)
            request.wait_ms = max(0, math.ceil(wait * 1000))
            try:
                return self._transport.call("Lock", request, pb.LockResponse, is_write=True).token
            except LockHeldError:
                has_reached_cluster = True
                if time.monotonic() >= deadline:
                    raise
            except FlotillaError as error:
                # A wait outlasts an outage, but wrong endpoints must not look like a lock that is held.
                is_outage = has_reached_cluster and error.reason in {*TRANSIENT_REASONS, "OUTCOME_UNKNOWN"}
                if not is_outage or self._transport.is_closed or time.monotonic() >= deadline:
                    raise

    def _renew(self) -> bool:
        lost_at = self._renewed_at + self._ttl * LOST_AFTER
        if time.monotonic() < lost_at:
            try:
                return self._keep_alive(lost_at - time.monotonic())
            except FlotillaError:
                if time.monotonic() < lost_at + PAUSE_SECONDS_MIN:
                    raise
        # A pause of this process has taken the renewal's time. The lock may still be held until its TTL ends.
        remaining = self._renewed_at + self._ttl - time.monotonic()
        if remaining <= 0:
            logging.getLogger("flotilla").warning("this process was paused beyond the TTL of the lock %r", self.key)
            return False
        return self._keep_alive(remaining / 2)

    def _keep_alive(self, timeout: float) -> bool:
        sent_at = time.monotonic()
        request = pb.KeepAliveRequest(key=self.key, ttl_ms=to_ttl_ms(self._ttl), expected_version=self.token)
        found = self._transport.call("KeepAlive", request, pb.KeepAliveResponse, timeout=timeout).found
        self._renewed_at = sent_at
        return found

    def _keep_renewing(self, original: "weakref.ref[Lock]") -> None:
        try:
            while not self._released.wait(self._renewed_at + self._ttl * RENEW_AFTER - time.monotonic()):
                if original() is None:
                    logging.getLogger("flotilla").warning("releasing the lock %r, whose object was dropped", self.key)
                    self.lost.set()
                    with suppress(FlotillaError):
                        self.release()
                elif not self._renew():
                    break
        except FlotillaError as error:
            logging.getLogger("flotilla").warning("cannot renew the lock %r: %s", self.key, error)
        finally:
            if not self._released.is_set():
                self.lost.set()

    def _lost_error(self) -> LockLostError:
        message = f"the lock {self.key!r} was deleted or not renewed in time: check the work that it protected"
        return LockLostError("LOCK_NOT_HELD", message)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        try:
            self.release()
        except FlotillaError:
            # The block's own exception matters more.
            if error_type is None:
                raise
