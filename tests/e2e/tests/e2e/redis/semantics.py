"""Runs concurrent programs that are correct on Redis. A real server and Flotilla must pass the same assertions.

    semantics.py PID@HOST:PORT...

Each argument is the process and the Redis address of one node. The database must be empty.
"""

import os
import signal
import sys
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

PIDS, ADDRESSES = zip(*(argument.split("@") for argument in sys.argv[1:]))
# A loaded host can stall for longer than redis-py's default timeout. A retry would hide a failure.
OPTIONS = {"socket_timeout": 120, "socket_connect_timeout": 120, "retry": Retry(NoBackoff(), 0)}
LARGE_BYTES = 300_000
# Longer than an election takes.
PAUSE_SECONDS = 2


def connect(node=0):
    return redis.Redis.from_url(f"redis://{ADDRESSES[node % len(ADDRESSES)]}", **OPTIONS)


def pipeline(client):
    return client.pipeline(transaction=False)


def in_threads(count, function):
    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(lambda n: function(connect(n), n), range(count)))


@contextmanager
def looping(count, step):
    """Has `count` clients repeat `step` meanwhile. Yields the numbers of their completed steps."""
    stop = threading.Event()
    steps = [0] * count

    def loop(n):
        client = connect(n + 1)
        while not stop.is_set():
            step(client, steps[n])
            steps[n] += 1

    with ThreadPoolExecutor(count) as pool:
        loops = [pool.submit(loop, n) for n in range(count)]
        try:
            while not all(steps) and not any(future.done() for future in loops):
                time.sleep(0.01)
            yield steps
        finally:
            stop.set()
        for future in loops:
            future.result()


class Order(unittest.TestCase):
    def test_pipelined_lock_loses_no_update(self):
        def increment(client, _):
            done = 0
            while done < 10:
                is_locked, number = pipeline(client).set("lock", 1, nx=True).get("n").execute()
                if is_locked:
                    pipeline(client).set("n", int(number or 0) + 1).delete("lock").execute()
                    done += 1

        in_threads(4, increment)
        self.assertEqual(connect().get("n"), b"40")

    def test_flag_is_never_seen_before_its_data(self):
        def publish(client, n):
            pipeline(client).set("data", n, keepttl=True).set("ready", n).execute()

        client = connect()
        with looping(1, publish) as steps:
            for _ in range(1000):
                ready, data = pipeline(client).get("ready").get("data").execute()
                self.assertGreaterEqual(int(data), int(ready))
                if steps[0] >= 20:
                    break

    def test_commands_scripts_and_transactions_keep_their_order_around_errors(self):
        commands = pipeline(connect()).append("log", "a").incr("log")
        commands.eval("redis.call('append', 'log', 'b') error('late')", 0)
        for words in ("MULTI", "PING", "EVAL redis.call('append','log','c') 0", "EXEC"):
            commands.execute_command(*words.split())
        replies = commands.rename("log", "moved").append("moved", "d").get("moved").execute(raise_on_error=False)
        self.assertEqual([n for n, reply in enumerate(replies) if isinstance(reply, Exception)], [1, 2])
        self.assertEqual(replies[-1], b"abcd")

    def test_time_is_read_after_the_earlier_commands(self):
        slow = "local started = os.clock() while os.clock() < started + 0.05 do end"
        before, _, after = pipeline(connect()).time().eval(slow, 0).time().execute()
        self.assertGreater((after[0] - before[0]) * 1_000_000 + after[1] - before[1], 40_000)

    def test_watch_notices_a_key_that_was_created_and_deleted_at_once(self):
        other = connect(1)
        for touch in (
            lambda: pipeline(other).set("brief", 1).delete("brief").execute(),
            lambda: other.eval("redis.call('set', KEYS[1], 1) redis.call('del', KEYS[1])", 1, "brief"),
        ):
            with connect().pipeline() as transaction:
                transaction.watch("brief")
                touch()
                transaction.multi()
                self.assertRaises(redis.WatchError, transaction.set("unwritten", 1).execute)


class Contention(unittest.TestCase):
    def test_plain_writers_starve_no_request(self):
        client = connect()
        client.mset({"large:1": "x" * LARGE_BYTES, "large:2": "x" * LARGE_BYTES})
        script = "return redis.call('set', KEYS[1], redis.call('get', KEYS[1]) + 1)"
        with looping(4, lambda writer, _: writer.incr("hot")) as steps:
            for _ in range(20):
                client.eval(script, 1, "hot")
            for _ in range(5):
                self.assertNotIn(None, client.mget("large:1", "hot", "large:2"))
        self.assertEqual(int(client.get("hot")), sum(steps) + 20)
        # In Redis, a loop completes about as many requests as the other client.
        self.assertLess(min(steps), 25 * 50)
        with looping(4, lambda writer, _: writer.incr("hot")) as steps:
            for _ in range(20):
                self.assertTrue(client.set("hot", 0, keepttl=True))
        self.assertLess(min(steps), 20 * 50)

    def test_no_error_comes_from_a_state_that_never_existed(self):
        keys = ["a", "b", "c"]
        script = """local a, b, c = redis.call('get', 'a'), redis.call('get', 'b'), redis.call('get', 'c')
                    if not a or a ~= b or b ~= c then return #string.rep('x', 2^29) end
                    return 0"""
        client = connect()
        with looping(1, lambda writer, n: writer.mset(dict.fromkeys(keys, str(n % 10) * LARGE_BYTES))):
            for declared in [3, 1, 0] * 4:
                self.assertEqual(client.eval(script, declared, *keys[:declared]), 0)

    def test_no_reader_sees_half_of_a_flush(self):
        client = connect()
        keys = [f"flushed:{n}" for n in range(20)]
        with looping(2, lambda reader, _: self.assertIn(reader.exists(*keys), (0, len(keys)))):
            for _ in range(5):
                client.mset(dict.fromkeys(keys, 1))
                client.flushdb()

    def test_renamed_key_is_listed_and_flushed_once(self):
        def rename(writer, n):
            try:
                writer.rename(f"{'az'[n % 2]}:{n}", f"{'za'[n % 2]}:{n + 1}")
            except redis.ResponseError as error:
                self.assertEqual(str(error), "no such key")

        client = connect()
        client.flushdb()
        # The long keys do not fit into one transaction of a flush.
        for length, reads in ((5, 5), (4000, 0)):
            client.mset({"a:0": 1} | {f"m{n:0{length}}": 1 for n in range(1200)})
            with looping(1, rename):
                for _ in range(reads):
                    self.assertEqual(len(client.keys("?:*")), 1)
                    self.assertEqual(client.dbsize(), 1201)
                    cursor, names = client.scan(0, match="?:*", count=2000)
                    self.assertEqual((cursor, len(names)), (0, 1))
                client.flushdb()
            self.assertEqual(client.dbsize(), 0)

    def test_new_keys_starve_no_command_on_all_keys(self):
        client = connect()
        client.set("listed", 1)
        with looping(4, lambda writer, _: writer.set(os.urandom(8).hex(), 1, px=200)):
            for _ in range(3):
                self.assertEqual(client.keys("listed*"), [b"listed"])
                self.assertGreater(client.dbsize(), 0)
            client.flushdb()
        self.assertFalse(client.exists("listed"))

    def test_scripts_on_a_shared_key_and_one_of_their_own_all_succeed(self):
        script = "redis.call('incr', KEYS[2]) return redis.call('incr', KEYS[1])"
        counts = in_threads(48, lambda client, n: [client.eval(script, 2, "shared", f"own:{n}") for _ in range(4)])
        self.assertEqual(sorted(sum(counts, [])), list(range(1, 48 * 4 + 1)))
        self.assertEqual(connect().mget(f"own:{n}" for n in range(48)), [b"4"] * 48)


class Size(unittest.TestCase):
    def test_commands_take_many_keys_and_large_values(self):
        client = connect()
        for count, value in ((70, b"v"), (1025, b"v"), (60, b"v" * 20_000)):
            keys = [f"many:{n}" for n in range(count)]
            self.assertTrue(client.mset(dict.fromkeys(keys, value)))
            self.assertTrue(client.mget(keys) == [value] * count)
            self.assertEqual(client.delete(*keys), count)


class Failover(unittest.TestCase):
    def test_time_in_scripts_on_one_key_never_runs_backwards(self):
        script = """local time = redis.call('time')
                    local now = time[1] * 1000000 + time[2]
                    return now - (redis.call('getset', KEYS[1], string.format('%.0f', now)) or now)"""
        advances = []

        def read_clock(client, _):
            with suppress(redis.ConnectionError, redis.exceptions.ClusterDownError, redis.exceptions.TryAgainError):
                advances.append(client.eval(script, 1, "clock"))
            time.sleep(0.05)

        # One of the nodes leads the key's group.
        with looping(3, read_clock):
            for pid in map(int, PIDS):
                os.kill(pid, signal.SIGSTOP)
                time.sleep(PAUSE_SECONDS)
                os.kill(pid, signal.SIGCONT)
                time.sleep(0.5)
        self.assertGreaterEqual(min(advances), 0)


if __name__ == "__main__":
    unittest.main(argv=[sys.argv[0], "Order", "Contention", "Size", "Failover"], warnings="ignore")
