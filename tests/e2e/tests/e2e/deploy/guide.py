"""Follows wiki/Deploy.md, with the real Debian package. Usage: guide.py FLOTILLA

Every command runs as written. Only `ssh`, `scp` and `systemctl` are stand-ins.
"""

import os
import re
import shutil
import signal
from pathlib import Path

from sandbox import (
    ADMIN, BIN, REPOSITORY, SCRATCH, SYSTEM_PATH, Host, Page, attempt, redis_reply, resolve_host_names, run,
    run_isolated, steady_writes, write_script,
)

SSH = f'{SCRATCH}/ssh-"${{1#root@}}" "${{*:2}}"'
SCP = 'ssh "${2%%:*}" "cat > ${2#*:}/${1##*/}" < "$1"'
# Runs the command of the installed unit as its user. Like systemd, it returns once the node listens.
SYSTEMCTL = """
unit() { sed -n "s/^$1=//p" /lib/systemd/system/flotilla.service; }
start() {
    rm -f /run/exit-code /run/listening
    (
        setpriv --reuid "$(unit User)" --regid "$(unit Group)" --clear-groups $(unit ExecStart) > /run/listening &
        echo $! > /run/pid
        wait $! && echo 0 > /run/exit-code || echo $? > /run/exit-code
    ) < /dev/null &>> /run/journal &
    until [ -s /run/listening ]; do [ ! -e /run/exit-code ]; sleep 0.1; done
}
stop() {
    kill "$(cat /run/pid)"
    until [ -s /run/exit-code ]; do sleep 0.1; done
    [ "$(cat /run/exit-code)" = 0 ]
}
case "$*" in
    "enable --now flotilla") start ;;
    "restart flotilla") stop; start ;;
    *) echo "systemctl $* is not emulated" >&2; exit 1 ;;
esac"""


def empty_host(name):
    host = Host(name)
    # Hide the package lists and hooks of the real host, which only cost time, and any Flotilla that it has.
    for directory in ("var/lib/apt/lists", "etc/apt/apt.conf.d", "etc/flotilla", "var/lib/flotilla"):
        shutil.rmtree(host.root / directory, ignore_errors=True)
    (host.root / "var/lib/man-db/auto-update").unlink(missing_ok=True)
    host.log.symlink_to(host.root / "run/journal")
    host.log.touch()
    write_script(host.root / "usr/local/sbin/systemctl", SYSTEMCTL)
    write_script(SCRATCH / f"ssh-{name}", f'exec {" ".join(host.enter())} env -i PATH={SYSTEM_PATH} bash -c "$1"')
    return host


def build_packages():
    """Returns a package that claims to be an earlier version, and the real one."""
    run(REPOSITORY / "scripts/dist.sh", "--for-test", BIN / "flotilla", SCRATCH / "dist")
    (package,) = (SCRATCH / "dist").glob("*.deb")
    tree, earlier = SCRATCH / "earlier", SCRATCH / "earlier.deb"
    run("dpkg-deb", "--raw-extract", package, tree)
    control, binary = tree / "DEBIAN/control", tree / "usr/bin/flotilla"
    control.write_text(re.sub(r"^Version: .*", "Version: 0.0.1", control.read_text(), flags=re.M))
    # Change the commit in the binary, if it has one, so that the nodes report mixed versions during the upgrade.
    if commit := run("flotilla", "--version").strip().partition("+")[2]:
        binary.write_bytes(binary.read_bytes().replace(f"+{commit}".encode(), b"+" + b"0" * len(commit)))
    run("dpkg-deb", "-Znone", "--build", tree, earlier)
    shutil.rmtree(tree)
    return earlier, package


def pid(host):
    return int((host.root / "run/pid").read_text())


def flotilla(*arguments):
    """Runs the CLI as root, with the addresses that an application would have been given at the start."""
    files = {"ca-cert": "ca.crt", "cert": "client-root.crt", "key": "client-root.key"}
    flags = [f"--{flag}={ADMIN}/certs/{file}" for flag, file in files.items()]
    return attempt("flotilla", "--endpoints=db1:7101,db2:7101,db3:7101", *flags, *arguments)


def check_security(hosts):
    ca = ADMIN / "certs/ca.crt"
    assert attempt("flotilla", "--endpoints=db1:7101", f"--ca-cert={ca}", "get", "shop/greeting").returncode == 5
    assert "401" in attempt("curl", "--fail", "--cacert", ca, "https://db2:7201/metrics").stderr
    assert "<html" in run("curl", "--fail", "--cacert", ca, "https://db1:7201/")
    assert redis_reply("db3", 7301, ca).startswith("-NOAUTH")
    put = ("--cacert", ca, "--data", '{"key": "YQ=="}', "https://db2:7501/v3/kv/put")
    assert attempt("curl", "--fail", *put).returncode == 22, "the etcd port serves anyone"
    root = ("--cert", ADMIN / "certs/client-root.crt", "--key", ADMIN / "certs/client-root.key")
    assert '"revision":"2"' in run("curl", "--fail", *root, *put)
    for node, host in enumerate(hosts, 1):
        assert Path(f"/proc/{pid(host)}").stat().st_uid != 0, "the node runs as root"
        keys = list((host.root / "etc/flotilla/certs").glob("*.key"))
        assert [(key.name, key.stat().st_mode & 0o777) for key in keys] == [(f"node-{node}.key", 0o600)]


def test():
    write_script(BIN / "ssh", SSH)
    write_script(BIN / "scp", SCP)
    earlier_package, package = build_packages()
    hosts = db1, db2, db3 = [empty_host(f"db{node}") for node in (1, 2, 3)]
    db4 = empty_host("db4")
    resolve_host_names()
    page = Page("wiki/Deploy.md", until="Other ways to install")
    # The guide relies on the default of 10 seconds, which a busy test host may exceed.
    page.shell("export FLOTILLA_TIMEOUT=2m")

    earlier_package.rename(ADMIN / "flotilla.deb")
    for heading in ("Install the nodes", "Create the cluster", "Monitor it"):
        page.run_section(heading)
    check_security(hosts)

    with steady_writes(flotilla):
        package.rename(ADMIN / "flotilla.deb")
        before = list(map(pid, hosts))
        page.run_section("Upgrade")
        for host, earlier_pid in zip(hosts, before):
            assert pid(host) != earlier_pid, f"{host.name} was not restarted"
            assert run(f"/proc/{pid(host)}/exe", "--version") == run("flotilla", "--version")
        db3.disconnect()
        os.kill(pid(db3), signal.SIGKILL)
        page.run_section("Replace a node")
    assert not page.blocks, f"these sections did not run: {list(page.blocks)}"

    # Node 4 has taken node 3's place: it forms a quorum with node 2, also after a restart with the new settings.
    os.kill(pid(db1), signal.SIGKILL)
    run("ssh", "root@db4", "systemctl restart flotilla")
    assert "db3:" not in (db4.root / "etc/flotilla/flotilla.toml").read_text()
    assert page.shell("flotilla get shop/greeting") == "hello\n"
    page.shell("flotilla ctl settings moves-max=2")


run_isolated(test)
