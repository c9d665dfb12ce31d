"""Uses Celery, Dramatiq, RQ, Sidekiq and django-redis, unchanged and with their default settings.

    features.py PRODUCER WORKER [TEST...]

The first two arguments are the HOST:PORT of the servers that producers and workers connect to.
"""

import datetime
import os
import sys
import time
import unittest

import celery
import dramatiq
import redis
import rq
import rq.command
import tasks
import workers
from django.conf import settings
from django.core.cache import cache
from dramatiq.brokers.redis import RedisBroker

PRODUCER, WORKER = (f"redis://{address}" for address in sys.argv[1:3])
TIMEOUT = 180

settings.configure(CACHES={"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": f"{PRODUCER}/1"}})


class Applications(unittest.TestCase):
    def start(self, command, url):
        process = workers.start(command, url)
        self.addCleanup(workers.stop, process)
        return process

    def eventually(self, check):
        deadline = time.monotonic() + TIMEOUT
        while not check():
            self.assertLess(time.monotonic(), deadline)
            time.sleep(0.2)

    def test_celery(self):
        os.environ["REDIS_URL"] = PRODUCER
        from celery_app import add, app, fail, total

        worker = self.start([sys.executable, "-m", "celery", "-A", "celery_app", "worker", "-c", "2"], WORKER)
        self.assertEqual(add.delay(2, 3).get(TIMEOUT), 5)
        self.assertEqual((add.s(1, 1) | add.s(10)).apply_async(countdown=0.5).get(TIMEOUT), 12)
        self.assertEqual(celery.chord(add.s(n, n) for n in range(10))(total.s()).get(TIMEOUT), 90)
        self.assertRaises(ValueError, fail.delay().get, TIMEOUT)
        # Remote control uses pattern subscriptions.
        self.assertEqual(len(app.control.ping(timeout=TIMEOUT, limit=1)), 1)
        app.control.shutdown()
        self.assertEqual(worker.wait(TIMEOUT), 0)

    def test_dramatiq_requeues_the_job_of_a_crashed_worker(self):
        sent = dramatiq.actor(tasks.add, broker=RedisBroker(url=f"{PRODUCER}/5")).send(2, 3)
        # This worker takes the job, and is never heard from again.
        crashed = RedisBroker(url=f"{WORKER}/5")
        self.assertEqual(next(crashed.consume("default")).message_id, sent.message_id)
        # By default, the recovery would take a minute and a thousand calls.
        broker = RedisBroker(url=f"{WORKER}/5", heartbeat_timeout=1000, maintenance_chance=10**6)
        consumer = broker.consume("default")
        self.eventually(lambda: (job := next(consumer)) and job.message_id == sent.message_id)
        self.assertIsNone(broker.client.zscore("dramatiq:__heartbeats__", crashed.broker_id))

    def test_rq(self):
        connection = redis.Redis.from_url(PRODUCER)
        queue = rq.Queue(connection=connection)
        self.start([*workers.RQ_WORKER, "--with-scheduler"], WORKER)
        first = queue.enqueue(tasks.add, 2, 3)
        dependent = queue.enqueue(tasks.add, 3, 4, depends_on=first)
        scheduled = queue.enqueue_in(datetime.timedelta(seconds=1), tasks.add, 4, 5)
        failing = queue.enqueue(tasks.fail, retry=rq.Retry(max=1))
        for job, result in [(first, 5), (dependent, 7), (scheduled, 9)]:
            self.eventually(lambda: job.latest_result(timeout=1))
            self.assertEqual(job.return_value(), result)
        self.eventually(lambda: failing in queue.failed_job_registry)
        self.assertIn("as planned", failing.latest_result().exc_string)
        # Commands reach a worker through its channel.
        hanging = queue.enqueue(tasks.hang)
        self.eventually(lambda: hanging.get_status() == "started")
        rq.command.send_stop_job_command(connection, hanging.id)
        self.eventually(lambda: hanging.get_status() == "stopped")

    def test_sidekiq(self):
        worker = self.start(["sidekiq", "-r", "./sidekiq_app.rb"], f"{WORKER}/4")
        self.assertEqual(self.start(["ruby", "sidekiq_app.rb"], f"{PRODUCER}/4").wait(TIMEOUT), 0)
        worker.terminate()
        self.assertEqual(worker.wait(TIMEOUT), 0)

    def test_django_redis(self):
        other_database = redis.Redis.from_url(WORKER)
        other_database.set(":1:visits", "kept")
        cache.set_many({"page:a": {"title": "A"}, "page:b": [1], "visits": 1})
        self.assertEqual(cache.get_many(["page:a", "absent"]), {"page:a": {"title": "A"}})
        with cache.lock("lock"):
            self.assertEqual(cache.incr("visits", 2), 3)
        self.assertGreater(cache.ttl("visits"), 0)
        self.assertEqual(sorted(cache.keys("page:*")), ["page:a", "page:b"])
        self.assertEqual(cache.delete_pattern("page:*"), 2)
        self.assertEqual(cache.sadd("tags", "x", "y"), 2)
        self.assertEqual(cache.smembers("tags"), {"x", "y"})
        cache.clear()
        self.assertEqual(cache.keys("*"), [])
        self.assertEqual(other_database.get(":1:visits"), b"kept")


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1] + sys.argv[3:], warnings="ignore")
