"""Converts arguments to the fields of requests. It refuses those that would silently become a default."""

import math
import re
from collections.abc import Iterable
from typing import TypeAlias

Data: TypeAlias = str | bytes


def to_bytes(data: Data) -> bytes:
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, bytes):
        return data
    raise TypeError(f"a key or a value must be str or bytes, not {type(data).__name__}")


def to_ttl_ms(seconds: float | None) -> int:
    """Returns 0, which means no expiry, only for `None`."""
    if seconds is None:
        return 0
    if not 0 < seconds < math.inf:
        raise ValueError(f"the TTL is {seconds}: it must be a positive number of seconds")
    return math.ceil(seconds * 1000)


def to_addresses(endpoints: str | Iterable[str]) -> list[str]:
    """As on the command line, a port alone has the host of the previous endpoint."""
    addresses = []
    host = ""
    for endpoint in (endpoints if isinstance(endpoints, str) else ",".join(endpoints)).split(","):
        match = re.fullmatch(r"([^/\s]+:)?(\d+)", endpoint.strip())
        if not match or not (host := match[1] or host) or not 0 < int(match[2]) < 2**16:
            raise ValueError(f"the endpoint {endpoint!r} is invalid: give host:port, such as 127.0.0.1:7101")
        addresses.append(host + match[2])
    return addresses
