"""The part of scripts/dist-train.sh that `flotilla-lab bench` lacks: HTTP, Redis collections and scripts.

Usage: dist-train.py HTTP_PORT REDIS_PORT
"""

import http.client
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import BinaryIO

CLIENTS = 16
ROUNDS = 40
VALUE = "v" * 100
SCRIPT = """local fields = cjson.decode(cjson.encode(redis.call('HGETALL', KEYS[1])))
    redis.call('ZADD', KEYS[2], #fields, ARGV[1])
    return redis.call('ZPOPMIN', KEYS[2])"""


def read_reply(replies: BinaryIO) -> None:
    line = replies.readline()
    if line[:1] in (b"", b"-"):
        raise RuntimeError(f"a Redis command failed: {line!r}")
    if line[:1] == b"$" and int(line[1:]) >= 0:
        replies.read(int(line[1:]) + 2)
    elif line[:1] == b"*":
        for _ in range(int(line[1:])):
            read_reply(replies)


def encode(words: list[str]) -> bytes:
    return (f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)).encode()


def redis_round(client: int, turn: int) -> list[list[list[str]]]:
    """Returns pipelines of commands."""
    keys = [f"string:{client}:{turn}:{index}" for index in range(20)]
    members = " ".join(f"{index} {client}:{turn}:{index}" for index in range(20))
    commands = [
        "MSET " + " ".join(f"{key} {VALUE}" for key in keys),
        "MGET " + " ".join(keys),
        f"SET {keys[0]} {VALUE} EX 600",
        f"DEL {keys[1]}",
        f"INCR counter:{client}",
        f"HSET hash:{client} {turn % 10} {VALUE}",
        f"HGETALL hash:{client}",
        f"HSET large {client}:{turn} {VALUE}",
        f"HGET large {client}:{turn}",
        f"SADD set:{client} {turn}",
        f"ZADD scores {members}",
        "ZRANGE scores 0 49",
        f"LPUSH list {VALUE} {VALUE}",
        "BRPOP list 1",
        f"XADD stream * field {VALUE}",
        "XRANGE stream - + COUNT 20",
        "SCAN 0 COUNT 100",
    ]
    return [
        *([command.split()] for command in commands),
        [["EVAL", SCRIPT, "2", f"hash:{client}", f"queue:{client}", str(turn)]],
        [["MULTI"], ["INCR", f"left:{client}"], ["INCR", f"right:{client}"], ["EXEC"]],
        [["SET", key, VALUE] for key in keys],
        [["GET", key] for key in keys],
    ]


def call_redis(client: int, port: int) -> None:
    with socket.create_connection(("127.0.0.1", port), timeout=120) as server, server.makefile("rb") as replies:
        for turn in range(ROUNDS):
            for pipeline in redis_round(client, turn):
                server.sendall(b"".join(map(encode, pipeline)))
                for _ in pipeline:
                    read_reply(replies)


def call_http(client: int, port: int) -> None:
    server = http.client.HTTPConnection("127.0.0.1", port, timeout=120)
    for turn in range(ROUNDS * 5):
        key = f"/v1/kv/http/{client}/{turn}"
        scan = f"/v1/kv?prefix=http/{client}/&limit=10"
        for method, path, body in [("PUT", key, VALUE), ("GET", key, None), ("GET", scan, None)]:
            server.request(method, path, body)
            reply = server.getresponse()
            text = reply.read()
            if reply.status >= http.client.MULTIPLE_CHOICES:
                raise RuntimeError(f"{method} {path} failed: {text!r}")


def main() -> None:
    with ThreadPoolExecutor(CLIENTS) as pool:
        for call, port in zip((call_http, call_redis), sys.argv[1:], strict=True):
            list(pool.map(call, range(CLIENTS), [int(port)] * CLIENTS))


if __name__ == "__main__":
    main()
