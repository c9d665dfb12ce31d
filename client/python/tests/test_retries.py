"""Failures at exact moments, which a scripted server injects."""

import asyncio
import gc
import pickle
import subprocess
import tempfile
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import grpc

import flotilla
from flotilla import flotilla_pb2 as pb
from flotilla.flotilla_pb2_grpc import add_KvServicer_to_server

BROKEN = "a failure without a reason, like that of a connection"
HANG = "no response"
SERVING, NOT_SERVING = b"\x08\x01", b"\x08\x02"


class Script:
    """Answers each call with the next step: a response, the reason of an error, or a list of those for a stream.

    A reason may be followed by the successor's addresses. A function is called, and returns the step.
    """

    def __init__(self, steps):
        self.steps = iter(steps)
        self.requests = []
        self.health = NOT_SERVING

    def __getattr__(self, _method):
        def handle(request, context):
            self.requests.append(request)
            return self.play(next(self.steps, "UNAVAILABLE"), context)

        return handle

    def play(self, step, context):
        if callable(step):
            step = step()
        if isinstance(step, list):
            return (self.play(item, context) for item in step)
        if not isinstance(step, str):
            return step
        if step == HANG:
            ended = threading.Event()
            if context.add_callback(ended.set):
                ended.wait()
        elif step != BROKEN:
            context.set_trailing_metadata(tuple(zip(["flotilla-reason", "flotilla-successor"], step.split())))
        context.abort(grpc.StatusCode.UNAVAILABLE, step)


def page(*keys):
    return pb.ScanResponse(entries=[pb.Entry(key=key) for key in keys], more=True)


class Scripted(unittest.TestCase):
    def serve(self, *steps, tls=None):
        script = Script(steps)
        server = grpc.server(ThreadPoolExecutor(4))
        add_KvServicer_to_server(script, server)
        check = grpc.unary_unary_rpc_method_handler(lambda *_: script.health)
        health = grpc.method_handlers_generic_handler("grpc.health.v1.Health", {"Check": check})
        server.add_generic_rpc_handlers([health])
        port = server.add_secure_port("127.0.0.1:0", tls) if tls else server.add_insecure_port("127.0.0.1:0")
        script.address = f"127.0.0.1:{port}"
        server.start()
        self.addCleanup(server.stop, None)
        return script

    def connect(self, *steps, timeout=60):
        self.server = self.serve(*steps)
        self.requests = self.server.requests
        return self.enterContext(flotilla.Client([self.server.address] * 2, timeout=timeout))


class Cutover(Scripted):
    def create_certificate(self):
        """Returns the path of a self-signed certificate, and the credentials of its server."""
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out crt"
        names = ["-subj", f"/CN={directory.name}", "-addext", "subjectAltName=IP:127.0.0.1"]
        subprocess.run(command.split() + names, cwd=directory, check=True, capture_output=True)
        pair = [(directory / name).read_bytes() for name in ("key", "crt")]
        return directory / "crt", grpc.ssl_server_credentials([pair])

    def test_write_waits_for_the_successor_and_keeps_its_idempotency_key(self):
        new = self.serve("UNAUTHENTICATED", pb.PutResponse(version=7), "PERMISSION_DENIED")
        client = self.connect(BROKEN, "FENCED", f"FENCED 127.0.0.1:1,{new.address}")
        self.assertEqual(client.put("k", "v"), 7)
        self.assertEqual(len({request.idempotency_key for request in self.requests + new.requests}), 1)
        self.assertRaisesRegex(flotilla.FlotillaError, "^PERMISSION_DENIED", client.get, "k")
        self.assertEqual((len(self.requests), len(new.requests)), (3, 3))

    def test_load_balancer_is_used_again_once_it_serves(self):
        client = self.connect("FENCED 127.0.0.1:1", pb.PutResponse(version=7))
        threading.Timer(0.5, setattr, [self.server, "health", SERVING]).start()
        self.assertEqual(client.put("k", "v"), 7)
        self.assertEqual(self.server.health, SERVING)

    def test_watch_resumes_at_the_successor(self):
        new = self.serve([pb.WatchResponse(cursor="new")])
        watch = self.connect([pb.WatchResponse(cursor="old"), "FENCED"], f"FENCED {new.address}").watch(list=True)
        self.assertEqual(next(watch).cursor, "new")
        self.assertEqual([(request.cursor, request.list) for request in new.requests], [("old", True)])

    def test_successor_gets_no_call_until_its_ca_is_installed(self):
        (ca_cert, old_tls), (new_ca_cert, new_tls) = self.create_certificate(), self.create_certificate()
        new, plaintext = self.serve(pb.PutResponse(version=7), tls=new_tls), self.serve()
        fenced = f"FENCED {plaintext.address},{new.address}"
        old = self.serve([pb.WatchResponse(), fenced], *[fenced] * 100, tls=old_tls)
        client = self.enterContext(flotilla.Client(old.address, ca_cert=ca_cert, token="secret", timeout=3))
        advice = "^UNAUTHENTICATED: .* add the successor's CA"
        self.assertRaisesRegex(flotilla.FlotillaError, advice, next, client.watch())
        self.assertRaisesRegex(flotilla.FlotillaError, advice, client.lock, "k")
        self.assertEqual(new.requests, [])
        ca_cert.write_bytes(ca_cert.read_bytes() + new_ca_cert.read_bytes())
        self.assertEqual(client.put("k", "v"), 7)
        self.assertEqual(plaintext.requests, [])


class Retries(Scripted):
    def test_attempts_share_an_idempotency_key_and_writes_do_not(self):
        client = self.connect(BROKEN, HANG, "READ_ONLY", pb.PutResponse(version=7), pb.PutResponse(), timeout=10)
        self.assertEqual(client.put("k", "v"), 7)
        client.put("k", "v")
        *first, second = [request.idempotency_key for request in self.requests]
        self.assertEqual(first, [first[0]] * 4)
        self.assertNotIn(second, first)

    def test_refusal_does_not_hide_an_earlier_unknown_outcome(self):
        client = self.connect(BROKEN, "DISK_FULL", "UNAVAILABLE", "DISK_FULL", BROKEN, "INTERNAL")
        with self.assertRaises(flotilla.OutcomeUnknownError) as raised:
            client.increment("k")
        copy = pickle.loads(pickle.dumps(raised.exception))
        self.assertEqual(copy.idempotency_key, self.requests[0].idempotency_key)
        self.assertRaisesRegex(flotilla.FlotillaError, "^DISK_FULL", client.increment, "k")
        self.assertRaisesRegex(flotilla.FlotillaError, "^INTERNAL", client.get, "k")

    def test_write_that_was_never_sent_had_no_effect(self):
        with flotilla.Client("127.0.0.1:1", timeout=0.2) as client:
            self.assertRaisesRegex(flotilla.FlotillaError, "^UNAVAILABLE: 127.0.0.1:1", client.delete_prefix, "k")
        self.assertRaisesRegex(flotilla.FlotillaError, "^UNAVAILABLE: the client is closed", client.put, "k", "v")

    def test_error_names_the_last_failure_of_each_node(self):
        address = self.serve(*["OVERLOADED"] * 100).address
        with flotilla.Client([address, "127.0.0.1:1"], timeout=3) as client:
            with self.assertRaises(flotilla.FlotillaError) as raised:
                client.get("k")
        self.assertIn(f"{address}: ", str(raised.exception))
        self.assertIn("127.0.0.1:1: ", str(raised.exception))

    def test_deletion_by_prefix_is_repeated_only_if_it_had_no_effect(self):
        client = self.connect("SHUTTING_DOWN", BROKEN, pb.DeletePrefixResponse())
        self.assertRaises(flotilla.OutcomeUnknownError, client.delete_prefix, "k")

    def test_scan_resumes_with_the_rest_of_its_limit(self):
        client = self.connect([page(b"a", b"b"), BROKEN], [page(b"c"), BROKEN])
        self.assertEqual([entry.key for entry in client.scan(limit=3)], [b"a", b"b", b"c"])
        self.assertEqual([(request.after, request.limit) for request in self.requests], [(b"", 3), (b"b", 1)])

    def test_watch_resumes_from_its_last_cursor(self):
        client = self.connect(
            [pb.WatchResponse(cursor="1"), BROKEN],
            [pb.WatchResponse(cursor="2"), pb.WatchResponse(), BROKEN],
            "COMPACTED",
        )
        self.assertRaises(flotilla.CompactedError, list, client.watch())
        self.assertEqual([request.cursor for request in self.requests], ["", "1", "2"])

    def test_watch_joins_the_responses_of_one_transaction_across_a_reconnect(self):
        def response(cursor, *events):
            return pb.WatchResponse(cursor=cursor, events=[pb.Event(kind="PUT", key=k, more=m) for k, m in events])

        watch = self.connect(
            [response("1"), response("2", (b"a", True)), BROKEN],
            [response("2"), response("3", (b"b", False)), response("4", (b"c", True)), "COMPACTED"],
        ).watch()
        batch = next(watch)
        self.assertEqual(([event.key for event in batch.events], batch.cursor), ([b"a", b"b"], "3"))
        self.assertRaises(flotilla.CompactedError, next, watch)
        self.assertEqual(([request.cursor for request in self.requests], watch.cursor), (["", "2"], "3"))

    def test_redis_collection_has_no_value(self):
        keys = [{"key": b"hash", "collection": "hash"}, {"key": b"empty"}]
        client = self.connect([pb.ScanResponse(entries=keys)], [pb.WatchResponse(), pb.WatchResponse(events=keys)])
        for found in list(client.scan()), next(client.watch()).events:
            self.assertEqual([(it.value, it.collection) for it in found], [(None, "hash"), (b"", "")])

    def pause(self, clock, seconds):
        """Returns a step during which `seconds` pass on a clock of the module `time`, and which then fails."""
        real, offset = getattr(time, clock), []
        self.enterContext(mock.patch.object(time, clock, lambda: real() + sum(offset)))
        return lambda: offset.append(seconds) or BROKEN

    def test_pause_of_the_client_does_not_count_towards_the_timeout(self):
        self.assertEqual(self.connect(self.pause("monotonic", 100), pb.PutResponse(version=7)).put("k", "v"), 7)

    def test_write_is_not_repeated_after_a_sleep_that_outlasts_its_idempotency_key(self):
        client = self.connect(self.pause("time", 3600), pb.PutResponse())
        self.assertRaisesRegex(flotilla.OutcomeUnknownError, "was paused", client.put, "k", "v")

    def test_lock_outlasts_a_pause_that_is_shorter_than_its_ttl(self):
        steps = [pb.KeepAliveResponse(found=True), pb.CompareAndSetResponse(succeeded=True)]
        with self.connect(pb.LockResponse(token=4), self.pause("monotonic", 800), *steps).lock("k", ttl=1000) as lock:
            self.assertEqual(lock.token, 4)

    def test_another_thread_ends_a_watch(self):
        watch = self.connect([pb.WatchResponse(cursor="1"), HANG]).watch()
        threading.Timer(0.05, watch.close).start()
        self.assertEqual(list(watch), [])

    def test_lock_is_lost_if_renewals_fail(self):
        renewed = pb.KeepAliveResponse(found=True)
        expired = [pb.LockResponse(token=4), pb.KeepAliveResponse(found=False)]
        client = self.connect(BROKEN, "LOCK_HELD", *expired, pb.LockResponse(token=5), renewed, renewed)
        self.enterContext(self.assertLogs("flotilla"))
        with self.assertRaises(flotilla.LockLostError), client.lock("k", ttl=8) as lock:
            self.assertTrue(lock.lost.wait(60))
            client.close()
        self.assertEqual(len({request.holder for request in self.requests[:3]}), 1)
        self.assertEqual({request.expected_version for request in self.requests[5:]}, {5})

    def test_lock_that_arrives_after_its_caller_has_given_up_is_released(self):
        gave_up = threading.Event()
        grant = lambda: gave_up.wait() and pb.LockResponse(token=4)
        client = self.connect(BROKEN, "LOCK_HELD", grant, *[pb.KeepAliveResponse(found=True)] * 100)

        async def give_up():
            with self.assertRaises(TimeoutError):
                await asyncio.wait_for(asyncio.to_thread(client.lock, "k", ttl=4), 0.1)
            gave_up.set()

        # An idle program may never collect reference cycles.
        gc.disable()
        self.addCleanup(gc.enable)
        with self.assertLogs("flotilla"):
            asyncio.run(give_up())
            deadline = time.monotonic() + 30
            while not isinstance(self.requests[-1], pb.CompareAndSetRequest):
                self.assertLess(time.monotonic(), deadline, "the lock is still renewed")
                time.sleep(0.05)
        self.assertEqual((self.requests[-1].expected_version, self.requests[-1].delete), (4, True))

    def test_lock_is_reported_as_held_after_a_failover(self):
        self.assertRaises(flotilla.LockHeldError, self.connect(BROKEN, "LOCK_HELD").lock, "k", wait=0)

    def test_wait_outlasts_an_unknown_outcome_only_after_it_has_found_the_lock_held(self):
        # The refusal ends the attempts of one call without a timeout.
        unknown = [BROKEN, "DISK_FULL"]
        self.assertRaises(flotilla.OutcomeUnknownError, self.connect(*unknown, "INTERNAL").lock, "k")
        client = self.connect("LOCK_HELD", *unknown, "INTERNAL")
        self.assertRaisesRegex(flotilla.FlotillaError, "^INTERNAL", client.lock, "k")

    def test_invalid_arguments_send_nothing(self):
        client = self.connect()
        self.assertRaises(ValueError, client.put, "k", "v", ttl=0)
        self.assertRaises(ValueError, client.put, "k", "v", idempotency_key="")
        self.assertRaises(TypeError, client.put, "k", None)
        self.assertRaises(ValueError, client.watch, key="")
        self.assertRaises(ValueError, flotilla.Client, token="secret")
        self.assertRaises(ValueError, flotilla.Client, "http://127.0.0.1:1")
        self.assertRaises(ValueError, flotilla.Client, "127.0.0.1:71010")
        self.assertRaises(ValueError, flotilla.Client, ca_cert=__file__, token="two\nlines")
        self.assertRaises(ValueError, client.lock, "k", ttl=0.02)
        self.assertEqual(self.requests, [])


if __name__ == "__main__":
    unittest.main()
