"""Calls a node with gRPC's own library, which compresses the requests. The argument is the node's host:port."""

import sys

import grpc

MIB = 1 << 20


def put(channel: grpc.Channel, mebibytes: int) -> str:
    """Puts zeros under the key `gzip`, and returns the outcome."""
    length = bytes([0x80, 0x80, 0x80 | mebibytes % 2 << 6, mebibytes // 2])
    try:
        channel.unary_unary("/flotilla.v1.Kv/Put")(b"\n\x04gzip\x12" + length + bytes(mebibytes * MIB))
    except grpc.RpcError as error:
        return f"{error.code().name}: {error.details()}"
    return "status 0"


with grpc.insecure_channel(sys.argv[1], compression=grpc.Compression.Gzip) as connection:
    print(put(connection, 2))
    print(put(connection, 17))
