"""Failures at exact moments, which a scripted server injects."""

import pickle
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor

import grpc

import flotilla
from flotilla import flotilla_pb2 as pb
from flotilla.flotilla_pb2_grpc import add_KvServicer_to_server

BROKEN = "a failure without a reason, like that of a connection"
HANG = "no response"


class Script:
    """Answers each call with the next step: a response, the reason of an error, or a list of those for a stream."""

    def __init__(self, steps):
        self.steps = iter(steps)
        self.requests = []

    def __getattr__(self, _method):
        def handle(request, context):
            self.requests.append(request)
            return self.play(next(self.steps, "UNAVAILABLE"), context)

        return handle

    def play(self, step, context):
        if isinstance(step, list):
            return (self.play(item, context) for item in step)
        if not isinstance(step, str):
            return step
        if step == HANG:
            ended = threading.Event()
            if context.add_callback(ended.set):
                ended.wait()
        elif step != BROKEN:
            context.set_trailing_metadata([("flotilla-reason", step)])
        context.abort(grpc.StatusCode.UNAVAILABLE, step)


def page(*keys):
    return pb.ScanResponse(entries=[pb.Entry(key=key) for key in keys], more=True)


class Retries(unittest.TestCase):
    def connect(self, *steps, timeout=60):
        script = Script(steps)
        self.requests = script.requests
        server = grpc.server(ThreadPoolExecutor(4))
        add_KvServicer_to_server(script, server)
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        self.addCleanup(server.stop, None)
        return self.enterContext(flotilla.Client(f"127.0.0.1:{port},{port}", timeout=timeout))

    def test_attempts_share_an_idempotency_key_and_writes_do_not(self):
        client = self.connect(BROKEN, HANG, "READ_ONLY", pb.PutResponse(version=7), pb.PutResponse(), timeout=10)
        self.assertEqual(client.put("k", "v"), 7)
        client.put("k", "v")
        *first, second = [request.idempotency_key for request in self.requests]
        self.assertEqual(first, [first[0]] * 4)
        self.assertNotIn(second, first)

    def test_refusal_does_not_hide_an_earlier_unknown_outcome(self):
        client = self.connect(BROKEN, "DISK_FULL", "UNAVAILABLE", "DISK_FULL", BROKEN, "FENCED")
        with self.assertRaises(flotilla.OutcomeUnknownError) as raised:
            client.increment("k")
        copy = pickle.loads(pickle.dumps(raised.exception))
        self.assertEqual(copy.idempotency_key, self.requests[0].idempotency_key)
        self.assertRaisesRegex(flotilla.FlotillaError, "^DISK_FULL", client.increment, "k")
        self.assertRaisesRegex(flotilla.FlotillaError, "^FENCED", client.get, "k")

    def test_write_that_was_never_sent_had_no_effect(self):
        with flotilla.Client("127.0.0.1:1", timeout=0.2) as client:
            self.assertRaisesRegex(flotilla.FlotillaError, "^UNAVAILABLE: 127.0.0.1:1", client.delete_prefix, "k")
        self.assertRaisesRegex(flotilla.FlotillaError, "^UNAVAILABLE: the client is closed", client.put, "k", "v")

    def test_error_names_the_last_failure_of_each_node(self):
        address = self.connect(*["OVERLOADED"] * 100)._transport.endpoints[0]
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

    def test_lock_is_reported_as_held_after_a_failover(self):
        self.assertRaises(flotilla.LockHeldError, self.connect(BROKEN, "LOCK_HELD").lock, "k", wait=0)

    def test_wait_outlasts_an_unknown_outcome_only_after_it_has_found_the_lock_held(self):
        # The refusal ends the attempts of one call without a timeout.
        unknown = [BROKEN, "DISK_FULL"]
        self.assertRaises(flotilla.OutcomeUnknownError, self.connect(*unknown, "FENCED").lock, "k")
        client = self.connect("LOCK_HELD", *unknown, "FENCED")
        self.assertRaisesRegex(flotilla.FlotillaError, "^FENCED", client.lock, "k")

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
