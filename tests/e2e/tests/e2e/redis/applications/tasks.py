"""The jobs that the workers of Celery and RQ run."""

import time


def add(a, b):
    return a + b


def total(numbers):
    return sum(numbers)


def fail():
    raise ValueError("as planned")


def hang():
    time.sleep(600)


def record(path, number):
    with open(path, "a") as file:
        file.write(f"{number}\n")
