"""A Celery application with the broker in database 2 and the results in database 3."""

import os

import celery
import tasks

URL = os.environ["REDIS_URL"]
app = celery.Celery("celery_app", broker=f"{URL}/2", backend=f"{URL}/3")
add, total, fail = (app.task(function) for function in (tasks.add, tasks.total, tasks.fail))
