"""Runs jobs through RQ while its servers fail.

    rq_jobs.py PRODUCER WORKER DIR

It adds jobs until the file DIR/stop exists, and ends once the queue is empty. It appends the numbers of the
jobs to DIR/acknowledged and DIR/finished.
"""

import itertools
import os
import sys
import time

import redis
import rq
import tasks
import workers

PRODUCER, WORKER = (f"redis://{address}" for address in sys.argv[1:3])
DIR = sys.argv[3]
WORKERS = 3
WAITING_MAX = 10

queue = rq.Queue(connection=redis.Redis.from_url(PRODUCER))
processes = [workers.start(workers.RQ_WORKER, WORKER) for _ in range(WORKERS)]


def supervise():
    """Restarts the workers that have quit, as they do after most errors."""
    time.sleep(0.1)
    for index, process in enumerate(processes):
        if process.poll() is not None:
            processes[index] = workers.start(workers.RQ_WORKER, WORKER)


for number in itertools.count():
    if os.path.exists(f"{DIR}/stop"):
        break
    try:
        while queue.count >= WAITING_MAX:
            supervise()
        queue.enqueue(tasks.record, f"{DIR}/finished", number)
        tasks.record(f"{DIR}/acknowledged", number)
    except redis.RedisError:
        supervise()

while queue.count:
    supervise()
time.sleep(2)
for process in processes:
    workers.stop(process)

# If a worker loses its connection, RQ marks its job as failed some minutes later, and an operator requeues it.
# This does so at once.
registries = [queue.intermediate_queue, queue.started_job_registry, queue.failed_job_registry]
interrupted = {job_id for registry in registries for job_id in registry.get_job_ids()}
for job in filter(None, map(queue.fetch_job, interrupted)):
    queue.enqueue_job(job)
print(f"{len(interrupted)} requeued")
sys.exit(workers.start([*workers.RQ_WORKER, "--burst"], WORKER).wait())
