"""Changes collections of every type in two databases, and prints a digest of all that a cluster holds.

Usage: durability.py HOST:PORT [ROUND]. Without a round, it only reads.
"""

import hashlib
import sys

import redis

READS = {
    b"string": lambda client, key: client.get(key),
    b"hash": lambda client, key: sorted(client.hgetall(key).items()),
    b"list": lambda client, key: client.lrange(key, 0, -1),
    b"set": lambda client, key: sorted(client.smembers(key)),
    b"zset": lambda client, key: client.zrange(key, 0, -1, withscores=True),
    b"stream": lambda client, key: (client.xrange(key), client.xinfo_groups(key), client.xpending(key, "first")),
}


def change(client, name):
    """Each collection takes several pages, and each round drops the pages of one."""
    items = [f"{name}-{number:0100}" for number in range(150)]
    batch = client.pipeline()
    batch.set("string", name).hset("hash", mapping=dict.fromkeys(items, name)).expire("hash", 86400)
    batch.rpush("list", *items).lpop("list", 50).delete("set").sadd("set", *items)
    batch.zadd("zset", {item: -score for score, item in enumerate(items)})
    for item in items:
        batch.xadd("stream", {"job": item})
    batch.xgroup_create("stream", name, id="0").xreadgroup("first", name, {"stream": ">"}, count=10)
    batch.execute()


for database in (0, 7):
    client = redis.from_url(f"redis://{sys.argv[1]}/{database}")
    for name in sys.argv[2:]:
        change(client, name)
    counts = client.info("keyspace")[f"db{database}"]
    assert (counts["keys"], counts["expires"], client.dbsize()) == (len(READS), 1, len(READS)), counts
    for kind, read in READS.items():
        assert list(client.scan_iter(_type=kind)) == [kind], kind
        digest = hashlib.sha1(repr(read(client, kind)).encode()).hexdigest()
        print(database, kind, client.pexpiretime(kind), digest)
