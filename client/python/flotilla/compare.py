"""The conditions of `Client.txn`. They see the state before the transaction."""

from . import flotilla_pb2 as pb
from ._arguments import Data, to_bytes


def version(key: Data, expected: int) -> pb.Compare:
    """The key has this version. With 0, it does not exist."""
    return pb.Compare(key=to_bytes(key), expected_version=expected)


def value(key: Data, expected: Data) -> pb.Compare:
    """The key exists and has this value."""
    return pb.Compare(key=to_bytes(key), expected_value=to_bytes(expected))


def exists(key: Data) -> pb.Compare:
    """The key exists."""
    return pb.Compare(key=to_bytes(key), expected_exists=True)


def absent(key: Data) -> pb.Compare:
    """The key does not exist."""
    return pb.Compare(key=to_bytes(key), expected_absent=True)
