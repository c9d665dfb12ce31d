"""Watches that resume on another node."""

import math
from typing import Self

from . import flotilla_pb2 as pb
from ._errors import FlotillaError
from ._results import WatchResponse
from ._transport import Stream, Transport


class Watch:
    """An iterator over batches of changes, from `Client.watch`. Leaving a `with` block closes it.

    Each item has `events` and the `cursor` after them. An idle watch yields an item without events about every
    5 seconds. To process each change exactly once, store the cursor atomically with the effects of the events.
    An item never ends inside a transaction within one `{hashtag}`.

    While the cluster is unavailable, the iterator waits for it without a time limit. It raises `CompactedError`
    if changes were discarded meanwhile or a cutover has replaced the cluster, unless it has a list. It raises
    `FlotillaError` if access is revoked or the client is closed.
    """

    def __init__(self, transport: Transport, request: pb.WatchRequest) -> None:
        self._request = request
        # The shards whose last event was inside a transaction, and the responses since there were none.
        self._partial_shards: set[int] = set()
        self._held: pb.WatchResponse | None = None
        self._stream = Stream[pb.WatchResponse](transport, "Watch", request)
        # The first response has no events, and says that the watch is established.
        self._receive(None)
        self._cursor = request.cursor

    @property
    def cursor(self) -> str:
        """The position after the last item, or the start. It is empty until the first list is complete."""
        return self._cursor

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

    def __next__(self) -> WatchResponse:
        while (response := self._receive(math.inf)) is not None:
            for event in response.events:
                if event.more:
                    self._partial_shards.add(event.shard)
                elif event.kind == pb.Event.RESET_ALL:
                    self._partial_shards.clear()
                elif event.kind != pb.Event.LIST_DONE:
                    self._partial_shards.discard(event.shard)
            if self._held is not None:
                self._held.MergeFrom(response)
                response = self._held
            self._held = response if self._partial_shards else None
            if self._held is None:
                self._cursor = self._request.cursor
                return WatchResponse._of(response)
        raise StopIteration

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
