"""The connection to one address, and the credentials that all connections share."""

import codecs
import math
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import grpc

from .flotilla_pb2_grpc import KvStub

# The standard health check of gRPC, with its encoded request for the gateway and the response `SERVING`.
HEALTH_METHOD = "/grpc.health.v1.Health/Check"
HEALTH_REQUEST = b"\n\x0eflotilla.v1.Kv"
HEALTH_SERVING = b"\x08\x01"
PROBE_INTERVAL_SECONDS = 0.25
PROBE_TIMEOUT_SECONDS = 5


def read_pem(path: Path) -> bytes:
    """Returns a PEM file with each block on a new line. gRPC skips one that follows a byte order mark or a block."""
    pem = path.read_bytes()
    if b"\0" in pem:
        raise OSError(f"{path} is binary or UTF-16: convert it to PEM in UTF-8")
    return pem.replace(codecs.BOM_UTF8, b"").replace(b"----------BEGIN ", b"-----\n-----BEGIN ")


class Tls:
    """A client's PEM files and its token."""

    def __init__(self, ca_cert: str | Path, key: str | Path | None, cert: str | Path | None, token: str | None) -> None:
        self.paths = [Path(path).expanduser().absolute() if path else None for path in (ca_cert, key, cert)]
        self.token = token
        self.files: list[bytes | None] = []
        self.reload()

    def reload(self) -> bool:
        """Reads the files, and returns whether they have changed. Raises `OSError` if one is unreadable."""
        previous, self.files = self.files, [read_pem(path) if path else None for path in self.paths]
        return self.files != previous

    def credentials(self) -> grpc.ChannelCredentials:
        credentials = grpc.ssl_channel_credentials(*self.files)
        if not self.token:
            return credentials
        return grpc.composite_channel_credentials(credentials, grpc.access_token_call_credentials(self.token))


class Endpoint:
    """The address of a node or a load balancer.

    After a cutover, an address may be unreachable from this host, or lead to the old cluster or the new one. It
    therefore gets no calls until it has passed a health check, which runs in the background.
    """

    def __init__(self, address: str, tls: Tls | None, options: Sequence[tuple[str, int]]) -> None:
        self.address = address
        self.options = options
        # Calls in flight keep using the earlier channels.
        self.channels: list[grpc.Channel] = []
        self.connect(tls)
        self.needs_probe = False
        # Whether it has led to a cluster with a successor. Only `SERVING` passes its health check then.
        self.is_replaced = False
        # Whether a cutover has affected it since its last successful call.
        self.is_in_cutover = False
        # Why its latest health check has failed.
        self.failure = "no response"
        self.probe: Any = None
        self.probed_at = -math.inf

    def connect(self, tls: Tls | None) -> None:
        """Creates the channel for further calls, which connects when it is first used."""
        if tls:
            channel = grpc.secure_channel(self.address, tls.credentials(), self.options)
        else:
            channel = grpc.insecure_channel(self.address, self.options)
        self.channels.append(channel)
        self.stub = KvStub(channel)

    def is_usable(self) -> bool:
        """Returns whether it may get calls. If not, it starts a health check when one is due, and does not wait."""
        if self.probe and self.probe.done():
            probe, self.probe = self.probe, None
            if probe.code() != grpc.StatusCode.OK:
                self.failure = probe.details() or probe.code().name
            elif self.is_replaced and probe.result() != HEALTH_SERVING:
                self.failure = "a cutover has replaced this cluster"
            else:
                self.needs_probe = False
        if self.needs_probe and not self.probe and time.monotonic() >= self.probed_at + PROBE_INTERVAL_SECONDS:
            self.probed_at = time.monotonic()
            check: Any = self.channels[-1].unary_unary(HEALTH_METHOD)
            self.probe = check.future(HEALTH_REQUEST, timeout=PROBE_TIMEOUT_SECONDS)
        return not self.needs_probe
