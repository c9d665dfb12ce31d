"""Failover and retries. Every node serves every key, so the client keeps to one node until a call fails.

A cutover is one more failover: the fenced cluster names its successor, whose addresses join the endpoints.
"""

import math
import random
import re
import threading
import time
import uuid
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Generic, Protocol, TypeVar, cast

import grpc

from ._endpoint import Endpoint, Tls
from ._errors import CompactedError, FlotillaError, LockHeldError, OutcomeUnknownError

R = TypeVar("R")

RESPONSE_BYTES_MAX = 32 * 1024 * 1024
PING_INTERVAL_MS = 5000
RECONNECT_DELAY_MS_MAX = 1000
BACKOFF_SECONDS_MIN = 0.01
BACKOFF_SECONDS_MAX = 0.5
# How often a call looks for an endpoint that has passed its health check.
PROBE_POLL_SECONDS = 0.02
# One node gets this part of a call's time, so that a node that hangs leaves time for others.
ATTEMPT_SHARE = 1 / 3
# A wait that ends this much too late shows that the process was paused, as by SIGSTOP or a debugger.
PAUSE_SECONDS_MIN = 0.5
# The age from which a write that may have been applied is not sent again. Its idempotency key lasts for 10 minutes.
REPEAT_SECONDS_MAX = 540
# A fence that lasts longer needs an operator, or is that of a release that names no successor.
FENCED_SECONDS_MAX = 120

TRANSIENT_REASONS = {"FENCED", "NOT_INITIALIZED", "OVERLOADED", "READ_ONLY", "SHUTTING_DOWN", "UNAVAILABLE"}
DENIAL_REASONS = {"PERMISSION_DENIED", "UNAUTHENTICATED"}
# These status codes precede any effect, even if they come without a reason.
REFUSAL_REASONS = {
    grpc.StatusCode.INVALID_ARGUMENT: "INVALID_ARGUMENT",
    grpc.StatusCode.PERMISSION_DENIED: "PERMISSION_DENIED",
    grpc.StatusCode.UNAUTHENTICATED: "UNAUTHENTICATED",
    grpc.StatusCode.UNIMPLEMENTED: "INTERNAL",
}
ERROR_TYPES = {"COMPACTED": CompactedError, "LOCK_HELD": LockHeldError}
# Only its text tells that gRPC has not sent a request. If the text changes, more outcomes count as unknown.
NOT_SENT_MESSAGES = ("failed to connect to all addresses", "errors resolving", "DNS resolution failed")
# The same holds for a failed handshake. If its text changes, the error lacks the advice.
TLS_FAILURE = re.compile(r"\b(Ssl|Tls|TLS|SSL_ERROR_SSL|certificate|Peer name|Hostname Verification)\b")
UNTRUSTED_MESSAGE = (
    "a cutover has replaced the cluster, and TLS with its successor fails: add the successor's CA certificate to the "
    "file ca_cert, and use a token or a client certificate that the successor accepts; both clusters must use TLS"
)


class KeyedRequest(Protocol):
    idempotency_key: str


def backoff() -> Iterator[float]:
    """Yields growing, randomized delays in seconds."""
    delay = BACKOFF_SECONDS_MIN
    while True:
        yield random.uniform(delay / 2, delay)
        delay = min(2 * delay, BACKOFF_SECONDS_MAX)


def trailer(error: grpc.RpcError, name: str) -> str:
    trailers: Any = error.trailing_metadata() or ()
    return str(dict(trailers).get(name, ""))


def reason_of(error: grpc.RpcError) -> str:
    if reason := trailer(error, "flotilla-reason"):
        return reason
    if error.code() == grpc.StatusCode.UNAVAILABLE and (error.details() or "").startswith(NOT_SENT_MESSAGES):
        return "UNAVAILABLE"
    return REFUSAL_REASONS.get(error.code(), "OUTCOME_UNKNOWN")


class Transport:
    """The endpoints of a client, and the one that it uses."""

    def __init__(self, addresses: Sequence[str], timeout: float, tls: Tls | None) -> None:
        attempt_ms = math.ceil(timeout * ATTEMPT_SHARE * 1000)
        self.options = [
            ("grpc.max_receive_message_length", RESPONSE_BYTES_MAX),
            ("grpc.enable_http_proxy", 0),
            # Despite its name, this option is the time limit for connecting.
            ("grpc.min_reconnect_backoff_ms", max(attempt_ms, RECONNECT_DELAY_MS_MAX)),
            ("grpc.max_reconnect_backoff_ms", RECONNECT_DELAY_MS_MAX),
            # Pings end the calls that have no deadline if their node hangs.
            ("grpc.keepalive_time_ms", PING_INTERVAL_MS),
            ("grpc.keepalive_timeout_ms", max(attempt_ms, PING_INTERVAL_MS)),
            ("grpc.http2.ping_timeout_ms", max(attempt_ms, PING_INTERVAL_MS)),
            ("grpc.http2.max_pings_without_data", 0),
        ]
        self.tls = tls
        self.timeout = timeout
        self.endpoints = [Endpoint(address, tls, self.options) for address in addresses]
        self.current = random.choice(self.endpoints)
        # The latest successor's addresses, and whether one of them has answered a call.
        self.successor: Sequence[str] = ()
        self.has_arrived = False
        self.is_closed = False
        self.mutex = threading.Lock()

    def close(self) -> None:
        with self.mutex:
            self.is_closed = True
        for endpoint in self.endpoints:
            for channel in endpoint.channels:
                channel.close()

    def follow(self, fenced: Endpoint, successor: Sequence[str]) -> None:
        """Adds the addresses that `fenced` has named. The old ones remain, because one may be a load balancer."""
        with self.mutex:
            if successor != self.successor:
                self.successor, self.has_arrived = successor, False
            known = {endpoint.address for endpoint in self.endpoints}
            added = [address for address in successor if address not in known and not self.is_closed]
            for endpoint in self.endpoints if added else [fenced]:
                endpoint.needs_probe = endpoint.is_replaced = endpoint.is_in_cutover = True
            for address in random.sample(added, len(added)):
                endpoint = Endpoint(address, self.tls, self.options)
                endpoint.needs_probe = endpoint.is_in_cutover = True
                self.endpoints.append(endpoint)

    def on_success(self, endpoint: Endpoint) -> None:
        endpoint.is_in_cutover = False
        if endpoint.address in self.successor:
            self.has_arrived = True

    def fail_over(self, failed: Endpoint) -> Endpoint | None:
        """Makes the next usable endpoint the current one and returns it, if there is one."""
        with self.mutex:
            if self.is_closed:
                return failed
            # A file may be missing while it is being replaced.
            with suppress(OSError):
                if self.tls and self.tls.reload():
                    for endpoint in self.endpoints:
                        endpoint.connect(self.tls)
            start = self.endpoints.index(failed) + 1
            rotated = self.endpoints[start:] + self.endpoints[:start]
            # The old addresses may serve an unrelated cluster one day, which must get no write and no token.
            usable = [it for it in rotated if (not self.has_arrived or it.address in self.successor) and it.is_usable()]
            if not usable:
                return None
            self.current = usable[0]
            return self.current

    def call(
        self, method: str, request: object, _response: type[R], *, is_write: bool = False, timeout: float | None = None
    ) -> R:
        """Repeats a request that is safe to repeat until it succeeds, or until `timeout` seconds have passed.

        Without `timeout`, the client's applies, and a pause of this process does not count towards it.
        """
        is_strict = timeout is not None
        timeout = self.timeout if timeout is None else timeout
        attempt_timeout = timeout * ATTEMPT_SHARE if len(self.endpoints) > 1 else timeout
        attempts = Attempts(self, deadline=time.monotonic() + timeout, is_write=is_write, is_strict=is_strict)
        while True:
            try:
                return cast(R, attempts.call(method, request, attempt_timeout))
            except grpc.RpcError as error:
                attempts.back_off_or_raise(error)

    def write(self, method: str, request: KeyedRequest, response: type[R], idempotency_key: str | None) -> R:
        """Like `call`, with one idempotency key for all attempts."""
        if idempotency_key == "":
            raise ValueError("the idempotency key is empty: give 1 to 255 bytes, or omit it")
        request.idempotency_key = idempotency_key or uuid.uuid4().hex
        try:
            return self.call(method, request, response, is_write=True)
        except OutcomeUnknownError as error:
            error.idempotency_key = request.idempotency_key
            raise

    def long_call(self, method: str, request: object, _response: type[R], *, is_write: bool = False) -> R:
        """Makes a call without a deadline, because the node limits each of its steps.

        A write is not repeated after an unknown outcome. The first attempt could outlast the repeat, and undo
        what the caller writes next.
        """
        attempts = Attempts(self, is_write=is_write)
        while True:
            try:
                return cast(R, attempts.call(method, request, None))
            except grpc.RpcError as error:
                attempts.back_off_or_raise(error, may_repeat_write=False)


class Attempts:
    """The attempts of one call. Without a deadline, they go on for one timeout after the first failure."""

    def __init__(
        self, transport: Transport, *, deadline: float | None = None, is_write: bool = False, is_strict: bool = False
    ) -> None:
        self.transport = transport
        self.deadline = deadline
        self.is_write = is_write
        self.is_strict = is_strict
        # Only the wall clock runs while the host sleeps.
        self.started = (time.monotonic(), time.time())
        self.may_be_applied = False
        self.endpoint = transport.current
        self.failures: dict[str, str] = {}
        self.delays = backoff()

    def send(self, method: str, request: object, timeout: float | None) -> Any:
        try:
            return getattr(self.endpoint.stub, method)(request, timeout=timeout)
        except ValueError:
            if not self.transport.is_closed:
                raise
            raise self.error("UNAVAILABLE", "the client is closed: create a new one") from None

    def call(self, method: str, request: object, timeout: float | None) -> Any:
        if timeout is not None and self.deadline is not None:
            timeout = min(timeout, self.deadline - time.monotonic())
        with self.waiting(math.inf if timeout is None else max(timeout, 0)):
            response = self.send(method, request, timeout)
        self.transport.on_success(self.endpoint)
        return response

    @contextmanager
    def waiting(self, seconds_max: float) -> Iterator[None]:
        """Leaves a wait out of the call's time if a pause of this process has prolonged it."""
        started = time.monotonic()
        try:
            yield
        finally:
            elapsed = time.monotonic() - started
            if self.deadline is not None and not self.is_strict and elapsed > seconds_max + PAUSE_SECONDS_MIN:
                self.deadline += elapsed

    def back_off_or_raise(self, error: grpc.RpcError, *, may_repeat_write: bool = True) -> None:
        """Chooses the next endpoint and waits, or raises the call's `FlotillaError`."""
        reason = self.record(error)
        if self.deadline is None:
            self.deadline = time.monotonic() + self.transport.timeout
        if reason == "FENCED":
            self.deadline = min(self.deadline, time.monotonic() + max(FENCED_SECONDS_MAX, self.transport.timeout))
        delay = next(self.delays)
        while True:
            usable = self.transport.fail_over(self.endpoint)
            if usable is None:
                delay = PROBE_POLL_SECONDS
            self.failures |= {it.address: it.failure for it in self.transport.endpoints if it.needs_probe}
            if self.is_untrusted() or reason in DENIAL_REASONS:
                # Only an operator can cure this, so a watch must not wait for ever.
                self.deadline = min(self.deadline, time.monotonic() + self.transport.timeout)
            # An attempt that had almost no time would only replace a useful error with an unknown outcome.
            if time.monotonic() + 2 * delay >= self.deadline or (self.may_be_applied and not may_repeat_write):
                # The last node may only refuse connections, while another one has named the cause of the outage.
                message = "; ".join(f"{address}: {failure}" for address, failure in self.failures.items())
                if self.is_untrusted():
                    raise self.error("UNAUTHENTICATED", f"{UNTRUSTED_MESSAGE} ({message})") from None
                raise self.error(reason, message) from None
            with self.waiting(delay):
                time.sleep(delay)
            age = max(time.monotonic() - self.started[0], time.time() - self.started[1])
            if self.may_be_applied and age > REPEAT_SECONDS_MAX:
                message = f"this process was paused, and a repeat after {age:.0f} s could apply it twice"
                raise self.error(reason, message) from None
            if usable:
                self.endpoint = usable
                return

    def record(self, error: grpc.RpcError) -> str:
        """Returns the reason of a failure that another attempt may cure, and raises any other."""
        endpoint = self.endpoint
        reason = reason_of(error)
        failure = error.details() or error.code().name
        if reason == "OUTCOME_UNKNOWN":
            self.may_be_applied = self.is_write
            reason = "UNAVAILABLE"
        if reason == "FENCED":
            endpoint.is_in_cutover = True
            endpoint.failure = failure
            if successor := trailer(error, "flotilla-successor"):
                self.transport.follow(endpoint, successor.split(","))
        # A standby admits the old cluster's users only once it has opened.
        if reason not in TRANSIENT_REASONS and not (reason in DENIAL_REASONS and endpoint.is_in_cutover):
            raise self.error(reason, f"{endpoint.address}: {failure}") from None
        self.failures[endpoint.address] = failure
        return reason

    def is_untrusted(self) -> bool:
        """Returns whether TLS has failed somewhere, and no call has succeeded since a cutover."""
        is_in_cutover = all(endpoint.is_in_cutover for endpoint in self.transport.endpoints)
        return is_in_cutover and any(map(TLS_FAILURE.search, self.failures.values()))

    def error(self, reason: str, message: str) -> FlotillaError:
        # The caller must hear of another holder. If a delayed attempt takes the lock later, it expires.
        if self.may_be_applied and reason != "LOCK_HELD":
            message = f"the write may have been applied or may still be ({message})"
            return OutcomeUnknownError("OUTCOME_UNKNOWN", message)
        return ERROR_TYPES.get(reason, FlotillaError)(reason, message)


class Stream(Generic[R]):
    """A streaming call that is repeated after a transient failure. Its owner keeps the position in `request`."""

    def __init__(self, transport: Transport, method: str, request: object) -> None:
        self.transport = transport
        self.method = method
        self.request = request
        self.attempts = Attempts(transport)
        self.call: Any = None
        self.is_closed = False
        self.mutex = threading.RLock()

    def next(self, deadline: float | None = None) -> R | None:
        """Returns the next response, or `None` if the stream has ended or is closed."""
        self.attempts.deadline = deadline
        self.attempts.failures.clear()
        while True:
            with self.mutex:
                if self.is_closed:
                    return None
                if self.call is None:
                    self.call = self.attempts.send(self.method, self.request, None)
            try:
                response = next(self.call, None)
                self.transport.on_success(self.attempts.endpoint)
                return cast(R | None, response)
            except grpc.RpcError as error:
                with self.mutex:
                    self.call = None
                if not self.is_closed:
                    self.attempts.back_off_or_raise(error)

    def close(self) -> None:
        with self.mutex:
            self.is_closed = True
            if self.call is not None:
                self.call.cancel()
