"""The results of scans and watches. Unlike their messages, they tell a Redis collection from an empty value."""

from dataclasses import dataclass
from typing import ClassVar, Self

from . import flotilla_pb2 as pb


@dataclass(frozen=True, slots=True)
class Entry:
    """One key of a scan.

    If the key holds a Redis collection, `value` is `None`, and `collection` is `hash`, `list`, `set`, `zset` or
    `stream`. Otherwise `collection` is empty.
    """

    key: bytes
    value: bytes | None
    version: int
    collection: str

    @classmethod
    def _of(cls, entry: pb.Entry) -> Self:
        return cls(entry.key, None if entry.collection else entry.value, entry.version, entry.collection)


@dataclass(frozen=True, slots=True)
class Event:
    """A change of a key, or a step of a list. flotilla.proto documents the kinds and the fields.

    `value` is `None` for a Redis collection, as in `Entry`.
    """

    Kind: ClassVar = pb.Event.Kind
    PUT: ClassVar = pb.Event.PUT
    DELETE: ClassVar = pb.Event.DELETE
    EXPIRED: ClassVar = pb.Event.EXPIRED
    LISTED: ClassVar = pb.Event.LISTED
    LIST_DONE: ClassVar = pb.Event.LIST_DONE
    RESET_ALL: ClassVar = pb.Event.RESET_ALL
    RESET_SHARD: ClassVar = pb.Event.RESET_SHARD

    kind: int
    key: bytes
    value: bytes | None
    version: int
    expires_at_ms: int
    shard: int
    collection: str
    more: bool

    @classmethod
    def _of(cls, event: pb.Event) -> Self:
        value = None if event.collection else event.value
        return cls(
            event.kind, event.key, value, event.version, event.expires_at_ms, event.shard, event.collection, event.more
        )


@dataclass(frozen=True, slots=True)
class WatchResponse:
    """A batch of a watch's `events`, and the `cursor` after them, which is empty during the first list."""

    events: list[Event]
    cursor: str

    @classmethod
    def _of(cls, response: pb.WatchResponse) -> Self:
        return cls([Event._of(event) for event in response.events], response.cursor)
