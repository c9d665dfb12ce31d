"""Tests against the secure three-node cluster of tests/e2e-extended/tests/e2e_extended/interop/python.rs.

That harness passes the credentials of root in the usual variables, and a token for `user/` in USER_TOKEN.
HTTP_ADDRESS is the HTTP port of the first endpoint's node.
"""

import contextlib
import http.client
import io
import itertools
import json
import os
import ssl
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from unittest import mock

import grpc

import flotilla
from flotilla import Event, compare, op


def harness(action, node):
    """Has the harness kill or restart a node, and waits until it has."""
    print(action, node, flush=True)
    input()


def events(watch):
    return (event for batch in watch for event in batch.events)


class Cluster(unittest.TestCase):
    def setUp(self):
        self.client = self.enterContext(flotilla.Client.from_env(timeout=60))

    def test_readme(self):
        readme = (Path(__file__).parents[1] / "README.md").read_text()
        with contextlib.redirect_stdout(io.StringIO()) as output:
            exec(readme.split("```python")[1].split("```")[0], {})
        self.assertIn("b'demo/bob' b'30'", output.getvalue())

    def test_operations(self):
        client = self.client
        self.assertIsNone(client.get("o/a"))
        self.assertTrue(client.compare_and_set("o/a", "é", expected_version=0, ttl=600))
        self.assertIsNone(client.compare_and_set("o/a", "", expected_version=0))
        version = client.append("o/a", b"\xff")
        self.assertFalse(client.keep_alive("o/a", 7200, expected_version=version + 1))
        self.assertTrue(client.keep_alive("o/a", 3600))
        found = client.get("o/a")
        self.assertEqual((found.value, found.version, round(found.ttl_ms / 600_000)), (b"\xc3\xa9\xff", version, 6))
        self.assertTrue(client.expire("o/a", None))
        self.assertEqual(client.get("o/a").ttl_ms, 0)
        self.assertEqual([client.increment("o/b", 5, idempotency_key="once") for _ in range(2)], [5, 5])
        self.assertRaisesRegex(flotilla.FlotillaError, "^NOT_AN_INTEGER", client.increment, "o/a")
        client.put("o/c", bytes(5 << 20))
        when = [compare.exists("o/a"), compare.value("o/b", "5"), compare.absent("o/d")]
        result = client.txn(when=when, then=[op.get("o/c"), op.put("o/d", "")])
        self.assertEqual(len(result.results[0].get.value), 5 << 20)
        self.assertEqual(client.txn(when=when, otherwise=[op.get("o/b")]).results[0].get.value, b"5")
        self.assertEqual([entry.value for entry in client.scan(start="o/b", end="o/c")], [b"5"])
        with client.watch(key="o/b", list=True) as watch:
            self.assertEqual(next(event.value for event in events(watch) if event.kind == Event.LISTED), b"5")
        self.assertEqual([client.delete("o/a"), client.delete("o/a")], [True, False])
        self.assertEqual([client.count("o/"), client.delete_prefix("o/"), client.count("o/")], [3, 3, 0])

    def test_token_identifies_the_user(self):
        endpoints = os.environ["FLOTILLA_ENDPOINTS"]
        ca_cert = os.environ["FLOTILLA_CA_CERT"]
        with flotilla.Client(endpoints, ca_cert=ca_cert, token=os.environ["USER_TOKEN"]) as user:
            user.put("user/a", "")
            self.assertRaisesRegex(flotilla.FlotillaError, "^PERMISSION_DENIED", user.put, "other", "")
        with flotilla.Client(endpoints, ca_cert=ca_cert) as anonymous:
            self.assertRaisesRegex(flotilla.FlotillaError, "^UNAUTHENTICATED", anonymous.put, "user/a", "")

    def test_write_without_tls_is_known_to_have_had_no_effect(self):
        endpoint = os.environ["FLOTILLA_ENDPOINTS"].split(",")[0]
        with grpc.insecure_channel(endpoint, [("grpc.enable_http_proxy", 0)]) as channel:
            trailers = dict(channel.unary_unary("/flotilla.v1.Kv/Put").future(b"").trailing_metadata())
        self.assertEqual((trailers["flotilla-reason"], trailers["flotilla-outcome"]), ("UNAVAILABLE", "not-applied"))

    def test_exception_leaves_a_transaction_only_if_its_reads_were_consistent(self):
        def function(tx):
            first = tx.get("t/a")
            if first is None:
                self.client.txn(then=[op.put("t/a", "1"), op.put("t/b", "1")])
            self.assertEqual(tx.get("t/b"), first)
            tx.delete("t/a")
            tx.put("t/b", "")
            self.assertEqual([tx.get("t/a"), tx.get("t/b")], [None, b""])
            raise LookupError

        self.assertRaises(LookupError, self.client.transact, function)
        self.assertEqual(self.client.get("t/a").value, b"1")

    def test_broken_lock_does_not_release_its_successor(self):
        first = self.client.lock("broken")
        self.client.delete("broken")
        with self.client.lock("broken", wait=0) as second:
            self.assertGreater(second.token, first.token)
            self.assertRaises(flotilla.LockLostError, first.release)
            self.assertRaises(flotilla.LockHeldError, self.client.lock, "broken", wait=0.1)

    def test_lock_is_shared_evenly_with_http_clients_that_ask_again_at_once(self):
        tls = ssl.create_default_context(cafile=os.environ["FLOTILLA_CA_CERT"])
        tls.load_cert_chain(os.environ["FLOTILLA_CERT"], os.environ["FLOTILLA_KEY"])
        # All use one node, so that a slow one delays all alike.
        with mock.patch.dict(os.environ, FLOTILLA_ENDPOINTS=os.environ["FLOTILLA_ENDPOINTS"].split(",")[0]):
            client = self.enterContext(flotilla.Client.from_env(timeout=60))
        started, turns = set(), []
        deadline = time.monotonic() + 120

        @contextlib.contextmanager
        def http_lock(name):
            with contextlib.closing(http.client.HTTPSConnection(os.environ["HTTP_ADDRESS"], context=tls)) as node:
                node.request("POST", f"/v1/lock/fair?holder={name}&ttl=1h&wait=1m")
                token = json.load(node.getresponse())["token"]
                yield
                node.request("DELETE", f"/v1/lock/fair?token={token}")
                self.assertEqual(node.getresponse().status, 204)

        def contend(name):
            while len(turns) < 32 and time.monotonic() < deadline:
                with http_lock(name) if name.startswith("http") else client.lock("fair", wait=60):
                    started.add(name)
                    if len(started) == len(names):
                        turns.append(name)
                    time.sleep(0.03)

        names = ["http-1", "http-2", "python-1", "python-2"]
        with ThreadPoolExecutor(len(names)) as pool:
            list(pool.map(contend, names))
        self.assertGreaterEqual(min(map(turns.count, names)), 5, turns)
        # A holder gets the lock again only if all others are slow to ask.
        self.assertLessEqual(sum(first == second for first, second in itertools.pairwise(turns)), 2, turns)

    def test_transaction_that_checked_the_token_does_not_commit_after_the_lock_is_broken(self):
        def function(tx):
            if tx.version(lock.key) == lock.token:
                tx.put("f/guarded", "")
                self.client.delete(lock.key)

        with self.assertRaises(flotilla.LockLostError), self.client.lock("f/lock") as lock:
            self.client.transact(function)
        self.assertIsNone(self.client.get("f/guarded"))

    def test_nothing_is_lost_or_repeated_while_each_node_is_killed(self):
        client = self.client

        def increment():
            client.increment("k/counter")

        def transfer():
            def function(tx):
                tx.put("k/from", str(int(tx.get("k/from") or 0) - 1))
                tx.put("k/to", str(int(tx.get("k/to") or 0) + 1))

            client.transact(function)

        def update_under_lock():
            with client.lock("k/lock"):
                client.put("k/guarded", str(int(client.get("k/guarded").value) + 1))

        client.put("k/guarded", "0")
        with client.watch(key="k/counter") as watch, client.lock("k/held"):
            counts = self.repeat_while_killing([increment, transfer, transfer, update_under_lock, update_under_lock])
            client.delete("k/counter")
            changes = itertools.takewhile(lambda event: event.kind != Event.DELETE, events(watch))
            self.assertEqual([int(event.value) for event in changes], list(range(1, counts[0] + 1)))
        values = [int(client.get(key).value) for key in ("k/from", "k/to", "k/guarded")]
        self.assertEqual(values, [-sum(counts[1:3]), sum(counts[1:3]), sum(counts[3:])])

    def repeat_while_killing(self, steps):
        """Repeats each step in its own thread, and returns how often it ran. All must run while a node is down."""
        counts = [0] * len(steps)
        stop = threading.Event()

        def repeat(index):
            while not stop.wait(0.02):
                steps[index]()
                counts[index] += 1

        def wait_for_progress():
            before = list(counts)
            while any(count < old + 2 for count, old in zip(counts, before)):
                for failed in wait(workers, timeout=0.02).done:
                    failed.result()

        with ThreadPoolExecutor(len(steps)) as pool:
            workers = [pool.submit(repeat, index) for index in range(len(steps))]
            try:
                for node in (1, 2, 3):
                    wait_for_progress()
                    harness("kill", node)
                    wait_for_progress()
                    harness("restart", node)
            finally:
                stop.set()
        for worker in workers:
            worker.result()
        return counts


if __name__ == "__main__":
    unittest.main()
