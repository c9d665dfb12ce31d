"""Hosts for the test of the deployment guide, made of Linux namespaces.

`run_isolated` restarts the script in its own mount, network and process namespaces, so that its addresses and ports
conflict with nothing, and everything it creates ends with it. In there, each host has a network namespace on a bridge,
and a root directory that is a copy-on-write overlay of the real one. All files are in memory.
"""

import contextlib
import itertools
import os
import re
import socket
import ssl
import subprocess
import sys
import threading
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[5]
SCRATCH = Path("/run/sandbox")
# Commands for the administrator's shell, and its working directory.
BIN, ADMIN = SCRATCH / "bin", SCRATCH / "admin"
SYSTEM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# The limit for any one step. It only keeps a broken test from hanging.
TIMEOUT_SECONDS = 300

_addresses = (f"10.0.0.{host}" for host in itertools.count(2))
_names = {}


def attempt(*command, **options):
    command = [str(word) for word in command]
    return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False, **options)


def run(*command, **options):
    """Runs a command that must succeed, and returns its standard output."""
    result = attempt(*command, **options)
    assert result.returncode == 0, f"{result.args} exited with {result.returncode}:\n{result.stdout}{result.stderr}"
    return result.stdout


def write_script(path, text):
    path.write_text(f"#!/bin/bash\nset -euo pipefail\n{text}\n")
    path.chmod(0o755)


def run_isolated(test):
    """Calls `test` in new namespaces. The script's first argument is the `flotilla` binary."""
    if os.getpid() != 1:
        unshare = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
        unwanted = re.compile(r"^FLOTILLA_|^AWS_|_proxy$|^CURL_", re.I)
        environment = {name: value for name, value in os.environ.items() if not unwanted.search(name)}
        environment["PATH"] = f"{BIN}:{os.environ['PATH']}:{SYSTEM_PATH}"
        probe = """mount -t tmpfs tmpfs /run && cd /run && mkdir upper work root &&
            mount -t overlay -o lowerdir=/,upperdir=upper,workdir=work overlay root &&
            ip link add bridge0 type bridge && ip link add veth0 type veth peer name veth1"""
        result = attempt(*unshare, "sh", "-c", probe, env=environment)
        if result.returncode != 0:
            sys.exit(f"this test needs iproute2 and overlayfs; run `make deps` as root ({result.stderr.strip()})")
        os.execvpe("unshare", [*unshare, sys.executable, "-B", *sys.argv], environment)
    os.umask(0o022)
    run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", "/run")
    for directory in (BIN, ADMIN, SCRATCH / "logs"):
        directory.mkdir(parents=True)
    (BIN / "flotilla").symlink_to(Path(sys.argv[1]).resolve())
    _write_hosts_file()
    network = "link set lo up\nlink add bridge0 up type bridge\naddr add 10.0.0.1/24 dev bridge0\n"
    run("ip", "-batch", "-", input=network)
    try:
        test()
    except BaseException:
        for log in sorted((SCRATCH / "logs").iterdir()):
            print(f"--- {log.name}", *log.read_text().splitlines()[-25:], sep="\n")
        raise


def bind(source, target):
    if source.is_dir():
        target.mkdir(parents=True, exist_ok=True)
    elif not target.exists():
        target.touch()
    run("mount", "--bind", source, target)


def _write_hosts_file():
    lines = [f"{address} {name}\n" for name, address in {"localhost": "127.0.0.1", **_names}.items()]
    # Running processes read this file, so overwrite it in one write and never truncate it.
    with open(os.open(SCRATCH / "hosts", os.O_WRONLY | os.O_CREAT, 0o644), "wb", buffering=0) as file:
        file.write("".join(lines).ljust(4095).encode() + b"\n")


def resolve_host_names():
    """Lets the test itself, and the administrator's shell, resolve the names of the hosts."""
    bind(SCRATCH / "hosts", Path("/etc/hosts"))


class Host:
    """A network namespace with a new address, and a root directory. Other hosts resolve `name`."""

    def __init__(self, name):
        self.name, self.address = name, next(_addresses)
        self.log = SCRATCH / "logs" / name
        self.link = f"veth{self.address.rpartition('.')[2]}"
        run("ip", "netns", "add", self.address)
        run("ip", "link", "add", self.link, "up", "master", "bridge0", "type", "veth", "peer", "eth0", "netns",
            self.address)
        network = f"addr add {self.address}/24 dev eth0\nlink set eth0 up\nlink set lo up\n"
        run("ip", "-n", self.address, "-batch", "-", input=network)
        self.root, upper, work = (SCRATCH / self.address / part for part in ("root", "upper", "work"))
        for directory in (self.root, upper, work):
            directory.mkdir(parents=True)
        run("mount", "-t", "overlay", "-o", f"lowerdir=/,upperdir={upper},workdir={work}", "overlay", self.root)
        for directory in ("run", "tmp"):
            run("mount", "-t", "tmpfs", "tmpfs", self.root / directory)
        for directory in ("dev", "proc", "sys"):
            run("mount", "--rbind", f"/{directory}", self.root / directory)
        bind(SCRATCH / "hosts", self.root / "etc/hosts")
        _names[name] = self.address
        _write_hosts_file()

    def enter(self):
        """Returns the prefix that runs a command on this host."""
        return ["nsenter", f"--net=/run/netns/{self.address}", f"--root={self.root}", "--wdns=/"]

    def disconnect(self):
        run("ip", "link", "delete", self.link)


def redis_reply(host, port, ca=None):
    """Sends `GET greeting` to a Redis port, with TLS if `ca` is given, and returns the first line of the reply."""
    connection = socket.create_connection((host, port), TIMEOUT_SECONDS)
    if ca:
        connection = ssl.create_default_context(cafile=ca).wrap_socket(connection, server_hostname=host)
    with connection:
        connection.sendall(b"GET greeting\r\n")
        return connection.makefile().readline().strip()


class Page:
    """The `sh` code blocks of a wiki page, which run in the administrator's shell."""

    def __init__(self, path, until=None):
        """Reads the page at `path`, up to the heading `until`."""
        self.blocks, heading = {}, None
        pattern = r"^#+ ([^\n]+)|^ *```sh\n(.*?)^ *```"
        for title, block in re.findall(pattern, (REPOSITORY / path).read_text(), re.M | re.S):
            if title == until:
                break
            heading = title or heading
            if block:
                self.blocks.setdefault(heading, []).append(block)

    def run_section(self, heading):
        for block in self.blocks.pop(heading):
            self.shell(block)

    def shell(self, commands):
        """Runs commands that must all succeed. Exported variables and functions are kept for later ones."""
        state = SCRATCH / "shell-state"
        state.touch()
        script = f"set -eo pipefail\n. {state}\n{commands}\nstate=$(export -p; declare -f)\necho \"$state\" > {state}"
        try:
            return run("bash", "-c", script, cwd=ADMIN)
        except subprocess.TimeoutExpired as error:
            printed = ((error.stdout or b"")[-3000:] + (error.stderr or b"")[-1000:]).decode(errors="replace")
            raise AssertionError(f"these commands did not finish:\n{commands}\n{printed}") from None


@contextlib.contextmanager
def steady_writes(flotilla):
    """Increments a counter throughout the block, and checks that every increment succeeded and was applied once.

    `flotilla` runs the CLI with the given arguments.
    """
    results, done = [], threading.Event()

    def increment():
        results.append(flotilla("--timeout=2m", "increment", "counter"))

    def write():
        while not done.wait(0.3):
            increment()

    increment()
    writer = threading.Thread(target=write, daemon=True)
    writer.start()
    yield
    done.set()
    writer.join()
    increment()
    assert not (errors := [result.stderr for result in results if result.returncode != 0]), errors
    counts = [int(result.stdout) for result in results]
    assert len(counts) > 2 and counts == list(range(counts[0], counts[0] + len(counts))), counts
