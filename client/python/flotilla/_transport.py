"""Failover and retries. Every node serves every key, so the client keeps to one node until a call fails."""

import math
import random
import threading
import time
import uuid
from collections.abc import Iterator, Sequence
from typing import Any, Generic, Protocol, TypeVar, cast

import grpc

from ._errors import CompactedError, FlotillaError, LockHeldError, OutcomeUnknownError
from .flotilla_pb2_grpc import KvStub

R = TypeVar("R")

RESPONSE_BYTES_MAX = 32 * 1024 * 1024
PING_INTERVAL_MS = 5000
RECONNECT_DELAY_MS_MAX = 1000
BACKOFF_SECONDS_MIN = 0.01
BACKOFF_SECONDS_MAX = 0.5
# One node gets this part of a call's time, so that a node that hangs leaves time for others.
ATTEMPT_SHARE = 1 / 3

TRANSIENT_REASONS = {"NOT_INITIALIZED", "OVERLOADED", "READ_ONLY", "SHUTTING_DOWN", "UNAVAILABLE"}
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


class KeyedRequest(Protocol):
    idempotency_key: str


def backoff() -> Iterator[float]:
    """Yields growing, randomized delays in seconds."""
    delay = BACKOFF_SECONDS_MIN
    while True:
        yield random.uniform(delay / 2, delay)
        delay = min(2 * delay, BACKOFF_SECONDS_MAX)


def reason_of(error: grpc.RpcError) -> str:
    trailers: Any = error.trailing_metadata() or ()
    if reason := dict(trailers).get("flotilla-reason"):
        return str(reason)
    if error.code() == grpc.StatusCode.UNAVAILABLE and (error.details() or "").startswith(NOT_SENT_MESSAGES):
        return "UNAVAILABLE"
    return REFUSAL_REASONS.get(error.code(), "OUTCOME_UNKNOWN")


class Transport:
    """The channels to all endpoints. Each connects when it is first used."""

    def __init__(self, endpoints: Sequence[str], timeout: float, credentials: grpc.ChannelCredentials | None) -> None:
        attempt_ms = math.ceil(timeout * ATTEMPT_SHARE * 1000)
        options = [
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
        self.endpoints = endpoints
        self.timeout = timeout
        self.channels = [
            grpc.secure_channel(endpoint, credentials, options)
            if credentials
            else grpc.insecure_channel(endpoint, options)
            for endpoint in endpoints
        ]
        self.stubs = [KvStub(channel) for channel in self.channels]
        self.current = random.randrange(len(endpoints))
        self.is_closed = False

    def close(self) -> None:
        self.is_closed = True
        for channel in self.channels:
            channel.close()

    def call(
        self, method: str, request: object, _response: type[R], *, is_write: bool = False, timeout: float | None = None
    ) -> R:
        """Repeats a request that is safe to repeat until it succeeds, or until `timeout` seconds have passed."""
        timeout = self.timeout if timeout is None else timeout
        deadline = time.monotonic() + timeout
        attempt_timeout = timeout * ATTEMPT_SHARE if len(self.stubs) > 1 else timeout
        attempts = Attempts(self, deadline=deadline, is_write=is_write)
        while True:
            try:
                return cast(R, attempts.send(method, request, min(attempt_timeout, deadline - time.monotonic())))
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
                return cast(R, attempts.send(method, request, None))
            except grpc.RpcError as error:
                attempts.back_off_or_raise(error, may_repeat_write=False)


class Attempts:
    """The attempts of one call. Without a deadline, they go on for one timeout after the first failure."""

    def __init__(self, transport: Transport, *, deadline: float | None = None, is_write: bool = False) -> None:
        self.transport = transport
        self.deadline = deadline
        self.is_write = is_write
        self.may_be_applied = False
        self.node = transport.current
        self.failures: dict[int, str] = {}
        self.delays = backoff()

    def send(self, method: str, request: object, timeout: float | None) -> Any:
        try:
            return getattr(self.transport.stubs[self.node], method)(request, timeout=timeout)
        except ValueError:
            if not self.transport.is_closed:
                raise
            raise self.error("UNAVAILABLE", "the client is closed: create a new one") from None

    def back_off_or_raise(self, error: grpc.RpcError, *, may_repeat_write: bool = True) -> None:
        """Chooses the next node and waits, or raises the call's `FlotillaError`."""
        reason = reason_of(error)
        message = f"{self.transport.endpoints[self.node]}: {error.details() or error.code().name}"
        if reason == "OUTCOME_UNKNOWN":
            self.may_be_applied = self.is_write
            reason = "UNAVAILABLE"
        if reason not in TRANSIENT_REASONS:
            raise self.error(reason, message) from None
        # The last node may only refuse connections, while another one has named the cause of the outage.
        self.failures[self.node] = message
        self.node = (self.node + 1) % len(self.transport.stubs)
        self.transport.current = self.node
        if self.deadline is None:
            self.deadline = time.monotonic() + self.transport.timeout
        delay = next(self.delays)
        # An attempt that had almost no time would only replace a useful error with an unknown outcome.
        if time.monotonic() + 2 * delay >= self.deadline or (self.may_be_applied and not may_repeat_write):
            raise self.error(reason, "; ".join(self.failures.values())) from None
        time.sleep(delay)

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
                return cast(R | None, next(self.call, None))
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
