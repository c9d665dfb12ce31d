"""Uses Flotilla through redis-py, Django and `limits`, with their default settings.

    libraries.py HOST:PORT...

Each argument is the Redis address of one node. The cluster loses its data.
"""

import asyncio
import sys
import unittest
from concurrent.futures import ThreadPoolExecutor

import django
import limits
import redis
import redis.asyncio
from django.conf import settings
from django.core.cache import cache
from django.http import HttpResponse
from django.test import Client
from django.urls import path

URLS = [f"redis://{address}" for address in sys.argv[1:]]
DAY = 86_400
# A loaded host can stall for longer than redis-py's default timeout.
TIMEOUT = {"socket_timeout": 120, "socket_connect_timeout": 120}


def connect(node=0, **options):
    return redis.Redis.from_url(URLS[node % len(URLS)], **TIMEOUT, **options)


def in_threads(count, function):
    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(function, range(count)))


class Plain(unittest.TestCase):
    def test_strings_in_both_protocols(self):
        for protocol in (2, 3):
            client, key = connect(protocol=protocol, client_name="test"), f"plain:{protocol}"
            self.assertTrue(client.set(key, b"\x00\xff", ex=DAY, nx=True))
            self.assertIsNone(client.set(key, "other", nx=True))
            self.assertEqual(connect(1).mget(key, "missing"), [b"\x00\xff", None])
            self.assertAlmostEqual(client.ttl(key), DAY, delta=3600)
            self.assertEqual(client.incrbyfloat(f"{key}:float", 1.5), 1.5)
            self.assertRaisesRegex(redis.ResponseError, "not an integer", client.incr, key)
            self.assertRaisesRegex(redis.ResponseError, "WRONGTYPE", client.hset, key, "a", "b")
            self.assertRaisesRegex(redis.ResponseError, "unknown command", client.geopos, key, "a")
            self.assertEqual(client.info()["loading"], 0)
            self.assertEqual(client.client_info()["name"], "test")
            self.assertEqual(client.config_get("maxmemory-policy"), {"maxmemory-policy": "noeviction"})

    def test_pipeline_and_scan(self):
        keys = {f"scan:{n}".encode() for n in range(100)}
        pipeline = connect().pipeline(transaction=False)
        for key in keys:
            pipeline.set(key, key).get(key)
        self.assertEqual(pipeline.execute(), [reply for key in keys for reply in (True, key)])
        self.assertEqual(set(connect(1).scan_iter("scan:*")), keys)

    def test_watch_loses_no_update(self):
        def transfer(pipeline):
            source, target = (int(value or 0) for value in pipeline.mget("source", "target"))
            pipeline.multi()
            pipeline.set("source", source - 1).set("target", target + 1)

        in_threads(3, lambda n: [connect(n).transaction(transfer, "source", "target") for _ in range(3)])
        self.assertEqual(connect().mget("source", "target"), [b"-9", b"9"])

    def test_lock_excludes_other_clients(self):
        def increment(node):
            client = connect(node)
            for _ in range(3):
                with client.lock("lock", timeout=DAY, sleep=0.02):
                    client.set("protected", int(client.get("protected") or 0) + 1)

        in_threads(3, increment)
        self.assertEqual(connect().get("protected"), b"9")
        check_lock(self, connect(0), connect(1))

    def test_asyncio(self):
        async def increment():
            async with redis.asyncio.Redis.from_url(URLS[0], **TIMEOUT) as client:
                return await asyncio.gather(*(client.incr("asyncio") for _ in range(20)))

        self.assertEqual(sorted(asyncio.run(increment())), list(range(1, 21)))


def check_lock(test, client, other):
    lock = client.lock("lock", timeout=DAY)
    test.assertTrue(lock.acquire(blocking=False))
    test.assertFalse(other.lock("lock").acquire(blocking=False))
    lock.extend(DAY)
    test.assertGreater(other.ttl("lock"), DAY)
    lock.reacquire()
    test.assertLessEqual(other.ttl("lock"), DAY)
    other.set("lock", "another owner")
    test.assertRaises(redis.exceptions.LockNotOwnedError, lock.release)
    test.assertEqual(other.delete("lock"), 1)


class Cluster(unittest.TestCase):
    def test_commands_pipelines_and_locks(self):
        for protocol in (2, 3):
            client = redis.RedisCluster.from_url(URLS[0], protocol=protocol, **TIMEOUT)
            self.assertLessEqual({f"redis://{node.name}" for node in client.get_nodes()}, set(URLS))
            values = {f"cluster:{protocol}:{n}".encode(): b"%d" % n for n in range(20)}
            client.mset_nonatomic(values)
            self.assertEqual(client.mget_nonatomic(list(values)), list(values.values()))
            pipeline = client.pipeline()
            for key in values:
                pipeline.incr(key)
            self.assertEqual(pipeline.execute(), list(range(1, 21)))
            self.assertCountEqual(client.scan_iter(f"cluster:{protocol}:*"), values)
            self.assertCountEqual(client.keys(f"cluster:{protocol}:*", target_nodes=client.PRIMARIES), values)
            self.assertEqual(len(client.get_primaries()), 1, "DBSIZE and WAIT are sums over the primaries")
            with client.pipeline(transaction=True) as transaction:
                self.assertEqual(transaction.set("{a}1", 1).incr("{a}1").execute()[1], 2)
            self.assertEqual(client.delete(*values), 20)
            check_lock(self, client, client)

    def test_reading_from_replicas(self):
        strategy = redis.cluster.LoadBalancingStrategy.ROUND_ROBIN
        client = redis.RedisCluster.from_url(URLS[0], load_balancing_strategy=strategy, **TIMEOUT)
        client.set("replicated", "value")
        self.assertEqual([client.get("replicated") for _ in range(6)], [b"value"] * 6)


def visit(request):
    request.session["visits"] = request.session.get("visits", 0) + 1
    return HttpResponse(str(request.session["visits"]))


def log_out(request):
    request.session.flush()
    return HttpResponse()


urlpatterns = [path("visit", visit), path("log-out", log_out)]
settings.configure(
    # With several locations, Django writes to the first and reads from the others.
    CACHES={
        "default": {
            "BACKEND": "django.core.cache.backends.redis.RedisCache",
            "LOCATION": URLS,
            "TIMEOUT": DAY,
            "OPTIONS": TIMEOUT,
        }
    },
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["testserver"],
    SECRET_KEY="test",
)
django.setup()


class Django(unittest.TestCase):
    def test_cache(self):
        cache.set("object", {"a": [1, 2]})
        self.assertEqual(cache.get("object"), {"a": [1, 2]})
        self.assertEqual([cache.add("object", 1), cache.add("number", 1, None)], [False, True])
        self.assertEqual([cache.incr("number", 10), cache.decr("number")], [11, 10])
        self.assertRaises(ValueError, cache.incr, "missing")
        values = {f"many:{n}": n for n in range(20)}
        cache.set_many(values)
        self.assertEqual(cache.get_many([*values, "missing"]), values)
        cache.delete_many(values)
        self.assertEqual(cache.get_many(values), {})
        self.assertEqual([cache.touch("object", None), cache.touch("missing")], [True, False])
        self.assertEqual(cache.get_or_set("computed", lambda: "value"), "value")
        cache.set("computed", "value", 0)
        self.assertFalse(cache.has_key("computed"))
        cache.clear()
        self.assertIsNone(cache.get("object"))

    def test_sessions(self):
        first, second = Client(), Client()
        visits = [browser.get("/visit").content for browser in (first, first, second, first)]
        self.assertEqual(visits, [b"1", b"2", b"1", b"3"])
        cookie = first.cookies["sessionid"].value
        first.get("/log-out")
        first.cookies["sessionid"] = cookie
        self.assertEqual([browser.get("/visit").content for browser in (first, second)], [b"1", b"2"])


class RateLimiter(unittest.TestCase):
    def check(self, strategy):
        limit, user = limits.parse("10 per year"), strategy.__name__
        limiters = [strategy(limits.storage.storage_from_string(url, **TIMEOUT)) for url in URLS]
        admitted = in_threads(6, lambda n: sum(limiters[n % len(URLS)].hit(limit, user) for _ in range(4)))
        self.assertEqual(sum(admitted), 10)
        self.assertEqual(limiters[0].get_window_stats(limit, user).remaining, 0)
        limiters[0].clear(limit, user)
        self.assertTrue(limiters[-1].hit(limit, user))

    def test_fixed_window(self):
        self.check(limits.strategies.FixedWindowRateLimiter)

    def test_sliding_window_counter(self):
        self.check(limits.strategies.SlidingWindowCounterRateLimiter)


if __name__ == "__main__":
    connect().flushall()
    unittest.main(argv=sys.argv[:1], warnings="ignore")
