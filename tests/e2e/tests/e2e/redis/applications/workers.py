"""Starts and stops the worker processes of an application."""

import contextlib
import os
import signal
import subprocess
import sys

HERE = os.path.dirname(os.path.abspath(__file__))
RQ_WORKER = [sys.executable, "-m", "rq.cli", "worker", "--quiet"]


def start(command, url):
    """Starts a process group, whose leader is told to end if this program dies."""
    env = {**os.environ, "REDIS_URL": url, "RQ_REDIS_URL": url}
    command = ["setpriv", "--pdeathsig", "TERM", *command]
    return subprocess.Popen(command, cwd=HERE, env=env, stdout=sys.stderr, start_new_session=True)


def stop(process):
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()
