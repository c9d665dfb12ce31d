"""The Python client of Flotilla. Start with `Client`."""

from . import compare, op
from ._client import Client
from ._errors import CompactedError, FlotillaError, LockHeldError, LockLostError, OutcomeUnknownError
from ._lock import Lock
from ._results import Entry, Event, WatchResponse
from ._transaction import Transaction
from ._watch import Watch
from .flotilla_pb2 import Compare, GetResponse, Operation, OperationResult, TxnResponse

__all__ = [
    "Client",
    "CompactedError",
    "Compare",
    "Entry",
    "Event",
    "FlotillaError",
    "GetResponse",
    "Lock",
    "LockHeldError",
    "LockLostError",
    "Operation",
    "OperationResult",
    "OutcomeUnknownError",
    "Transaction",
    "TxnResponse",
    "Watch",
    "WatchResponse",
    "compare",
    "op",
]
