"""Reads one key and many others of its hashtag in pipelines, through redis-py, until it is killed.

    hot_key.py HOST:PORT CERTS_DIR
"""

import itertools
import sys

import redis

address, certs = sys.argv[1:]
client = redis.Redis.from_url(
    f"rediss://{address}/3",
    ssl_cert_reqs="none",
    ssl_check_hostname=False,
    ssl_certfile=f"{certs}/client-root.crt",
    ssl_keyfile=f"{certs}/client-root.key",
    socket_timeout=120,
    socket_connect_timeout=120,
)
HOT = "{shop}:front page\n"
# A large value makes the shard hot even on a slow host.
client.set(HOT, "x" * 256 * 1024)
for number in itertools.count():
    pipeline = client.pipeline(transaction=False).get(HOT)
    for item in range(4):
        pipeline.get(f"{{shop}}:item:{number}:{item}")
    pipeline.execute()
