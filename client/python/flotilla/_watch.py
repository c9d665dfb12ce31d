"""Watches that resume on another node."""

import math
from typing import Self

from . import flotilla_pb2 as pb
from ._errors import FlotillaError
from ._transport import Stream, Transport


class Watch:
    """An iterator over batches of changes, from `Client.watch`. Leaving a `with` block closes it.

    Each item has `events` and the `cursor` after them. An idle watch yields an item without events about every
    5 seconds. To process each change exactly once, store the cursor atomically with the effects of the events.

    While the cluster is unavailable, the iterator waits for it without a time limit. It raises `CompactedError`
    if changes were discarded meanwhile or a cutover has replaced the cluster, unless it has a list. It raises
    `FlotillaError` if access is revoked or the client is closed.
    """

    def __init__(self, transport: Transport, request: pb.WatchRequest) -> None:
        self._request = request
        self._stream = Stream[pb.WatchResponse](transport, "Watch", request)
        # The first response has no events, and says that the watch is established.
        self._receive(None)

    @property
    def cursor(self) -> str:
        """The position after the last item, or the start. It is empty until the first list is complete."""
        return self._request.cursor

    def close(self) -> None:
        """Ends the iteration. Any thread may call it."""
        self._stream.close()

    def _receive(self, deadline: float | None) -> pb.WatchResponse | None:
        response = self._stream.next(deadline)
        if response is None and not self._stream.is_closed:
            raise FlotillaError("UNAVAILABLE", "a proxy has ended the watch: start another one from its cursor")
        if response is not None and response.cursor:
            self._request.cursor = response.cursor
        return response

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> pb.WatchResponse:
        response = self._receive(math.inf)
        if response is None:
            raise StopIteration
        return response

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
