#!/usr/bin/env bash
# Tests the files that scripts/dist.sh has written to DIR. It boots a minimal Debian tree with systemd, in
# namespaces of its own, and installs, runs, upgrades, downgrades, removes and purges the package there. Then
# it installs the tarball. Nothing is installed on the host.
#
#   scripts/test-package.sh DIR
#
# It needs root, mmdebstrap and a Debian mirror (DEBIAN_MIRROR).

set -euo pipefail
export LC_ALL=C.UTF-8 PATH=$PATH:/usr/sbin:/sbin

readonly MIRROR=${DEBIAN_MIRROR:-http://deb.debian.org/debian}
readonly WAIT_SECONDS=120
# The score of `systemd-analyze security`, in tenths. An unrestricted service has 96.
readonly EXPOSURE_MAX=15

fail() { echo "test-package: FAILED: $*" >&2 && exit 1; }
step() { echo "test-package: $* (at $SECONDS s)"; }

# expect TEXT COMMAND...: the command must succeed and print TEXT.
expect() {
    local output
    output=$("${@:2}" 2>&1) && [[ $output == *"$1"* ]] || fail "expected '$1' from '${*:2}', got: $output"
}

refuse() { ! "$@" >/dev/null 2>&1 || fail "'$*' should have failed"; }

wait_for() {
    local deadline=$((SECONDS + WAIT_SECONDS))
    until "$@" >/dev/null 2>&1; do
        [ "$SECONDS" -lt "$deadline" ] || fail "'$*' did not succeed within $WAIT_SECONDS s: $("$@" 2>&1)"
        sleep 0.2
    done
}

# ---- Inside the tree ----

property() { systemctl show --value --property "$1" flotilla; }
has_property() { [ "$(property "$1")" = "$2" ]; }
journal_has() { journalctl --no-pager --unit flotilla --grep "$1"; }
has_data() { wait_for flotilla status && expect hello flotilla get greeting; }

check_installation() {
    step "install"
    expect "systemctl enable --now flotilla" dpkg --install /test/flotilla_*.deb
    has_property ActiveState inactive && has_property UnitFileState disabled || fail "it started by itself"
    expect "flotilla 700" stat -c '%U %a' /var/lib/flotilla
    expect "flotilla-ctl-join" ls /usr/share/man/man1
    expect _flotilla bash -c '. /usr/share/bash-completion/completions/flotilla; complete -p flotilla'
    local name
    for name in rocksdb/LICENSE.Apache jemalloc/COPYING zstd/LICENSE openraft-; do
        expect "$name" zgrep -F "$name" /usr/share/doc/flotilla/THIRD-PARTY-NOTICES.gz
    done
    local findings
    findings=$(systemd-analyze verify --man=no flotilla.service 2>&1) && [ -z "$findings" ] ||
        fail "systemd-analyze verify: $findings"
    systemd-analyze security --no-pager --threshold="$EXPOSURE_MAX" flotilla.service | tail -n 1

    step "start without settings"
    refuse systemctl start flotilla
    has_property ActiveState failed || fail "invalid settings must not cause a restart loop"
    wait_for journal_has "the cluster id is missing"
}

configure() {
    flotilla cert create-ca
    flotilla cert create-node 1 --hosts localhost,127.0.0.1
    flotilla cert create-client root
    install -o flotilla -g flotilla -m 600 certs/{ca.crt,node-1.crt,node-1.key} /etc/flotilla/certs
    # The host names make the node use the resolver inside its sandbox.
    sed -i -E -e '/^#(node|cluster|listen|http|advertise|controllers) =/ s/^#//' \
        -e 's/^controllers = .*/controllers = ["1=localhost:7401"]/' \
        -e 's/10\.0\.0\.1/127.0.0.1/; s/db1\.example\.org/localhost/' \
        -e 's|^#backup_dirs = .*|backup_dirs = ["/srv/backups"]|' /etc/flotilla/flotilla.toml
    sed -i 's/^#FLOTILLA_/FLOTILLA_/' /etc/default/flotilla
    install -d -o flotilla -g flotilla /srv/backups
    export FLOTILLA_ENDPOINTS=localhost:7101 FLOTILLA_TIMEOUT=60s FLOTILLA_CA_CERT=certs/ca.crt
    export FLOTILLA_CERT=certs/client-root.crt FLOTILLA_KEY=certs/client-root.key
}

check_service() {
    step "start a secure node"
    systemctl enable --now flotilla
    # The start has returned, so the port must be open.
    (: </dev/tcp/127.0.0.1/7101)
    flotilla init --shards 4
    flotilla put greeting hello
    has_data
    expect "$(flotilla --version | cut -d' ' -f2)" flotilla status --json
    wait_for journal_has '^\{.*"level"'
    expect 640 stat -c %a /etc/default/flotilla

    step "use the sandbox"
    local pid
    pid=$(property MainPID)
    expect flotilla stat -c %U "/proc/$pid"
    expect $'Seccomp:\t2' cat "/proc/$pid/status"
    expect $'CapBnd:\t0000000000000000' cat "/proc/$pid/status"
    flotilla ctl compact
    refuse flotilla backup start /srv/backups/refused --wait
    mkdir /etc/systemd/system/flotilla.service.d
    printf '[Service]\nReadWritePaths=/srv/backups\n' >/etc/systemd/system/flotilla.service.d/override.conf
    systemctl daemon-reload
    systemctl restart flotilla
    has_data
    flotilla backup start /srv/backups/allowed --wait

    step "crash"
    kill -KILL "$(property MainPID)"
    wait_for has_property NRestarts 1
    has_data
}

check_upgrade_and_removal() {
    step "upgrade"
    local pid settings
    pid=$(property MainPID)
    settings=$(cat /etc/flotilla/flotilla.toml)
    dpkg-deb --raw-extract /test/flotilla_*.deb newer
    sed -i 's/^Version: .*/&+1/' newer/DEBIAN/control
    echo "# A new setting." >>newer/etc/flotilla/flotilla.toml
    dpkg-deb -Znone --build newer newer.deb
    expect "still runs the previous version" dpkg --force-confold --install newer.deb
    has_property MainPID "$pid" || fail "the upgrade restarted the node"
    [ "$(cat /etc/flotilla/flotilla.toml)" = "$settings" ] || fail "the upgrade changed the settings"
    systemctl stop flotilla
    has_property Result success || fail "the node did not shut down gracefully: $(property Result)"
    systemctl start flotilla
    has_data

    step "downgrade"
    pid=$(property MainPID)
    expect "still runs the previous version" dpkg --force-confold --install /test/flotilla_*.deb
    has_property MainPID "$pid" || fail "the downgrade restarted the node"
    [ "$(cat /etc/flotilla/flotilla.toml)" = "$settings" ] || fail "the downgrade changed the settings"
    [ "$(dpkg-query --show flotilla)" = "$(dpkg-deb --show /test/flotilla_*.deb)" ] ||
        fail "the newer package is still installed"
    systemctl restart flotilla
    has_data

    step "remove and install again"
    pid=$(property MainPID)
    dpkg --remove flotilla
    [ ! -e "/proc/$pid" ] && [ ! -e /usr/bin/flotilla ] || fail "the node outlived its package"
    dpkg --install /test/flotilla_*.deb
    has_property UnitFileState enabled || fail "the unit is no longer enabled"
    systemctl start flotilla
    has_data

    step "purge"
    expect "/var/lib/flotilla was kept" dpkg --purge flotilla
    [ ! -e /etc/flotilla/flotilla.toml ] || fail "the purge left the settings"
    refuse test -L /etc/systemd/system/multi-user.target.wants/flotilla.service

    step "run the tarball on the data and certificates that the purge has kept"
    tar -xf /test/flotilla-*.tar.gz --strip-components=1 --no-overwrite-dir -C /usr/local
    hash -r
    echo "$settings" >/etc/flotilla/flotilla.toml
    systemctl daemon-reload
    systemctl enable --now flotilla
    expect /usr/local/bin/flotilla readlink "/proc/$(property MainPID)/exe"
    has_data
}

inside() {
    trap '[ $? = 0 ] || journalctl --no-pager --unit flotilla --lines 40 >&2' EXIT
    cd /root
    wait_for systemctl is-active multi-user.target
    check_installation
    configure
    check_service
    check_upgrade_and_removal
    step "passed"
}

# ---- On the host ----

# boot TREE: runs as process 1 of the new namespaces. The kernel's settings are read-only, and the devices and
# the cgroup tree are private, so that systemd cannot reconfigure the host.
boot() {
    mount --bind "$1" "$1"
    cd "$1"
    mount -t proc proc proc
    mount --bind -o ro proc/sys proc/sys
    mount -t sysfs -o ro sysfs sys
    mount -t cgroup2 cgroup2 sys/fs/cgroup
    mount -t tmpfs -o mode=755 tmpfs dev
    cp -a /dev/{null,zero,full,random,urandom,tty} dev
    mkdir dev/{pts,shm}
    mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
    ln -s pts/ptmx dev/ptmx
    pivot_root . mnt
    hash -r
    umount --lazy /mnt
    mount --make-rshared /
    exec env -i container=flotilla-test setpriv --bounding-set -sys_module,-sys_time,-sys_rawio,-syslog \
        /lib/systemd/systemd --unit=multi-user.target
}

check_host() {
    [ "$(id -u)" = 0 ] || fail "it needs root"
    command -v mmdebstrap >/dev/null || fail "it needs mmdebstrap (apt-get install mmdebstrap)"
    unshare --pid --fork --mount-proc --net --cgroup true || fail "it cannot create namespaces"
    SUITE=$(. /etc/os-release && [ "$ID" = debian ] && echo "$VERSION_CODENAME") ||
        fail "it needs a Debian host"
}

# Builds a tree of Debian's essential packages, systemd, and what the package says that it depends on.
build_tree() {
    /usr/lib/apt/apt-helper download-file "$MIRROR/dists/$SUITE/InRelease" "$WORK/InRelease" >/dev/null 2>&1 ||
        fail "it cannot reach $MIRROR; set DEBIAN_MIRROR"
    local depends
    depends=$(dpkg-deb --field "$1"/flotilla_*.deb Depends | sed 's/ ([^)]*)//g')
    step "build a Debian $SUITE tree with systemd, $depends"
    # mmdebstrap mounts file systems, which must not outlive an interrupted run.
    unshare --mount $(command -v eatmydata) mmdebstrap --quiet --variant=essential \
        --include="systemd, $depends" "$SUITE" "$TREE" "$MIRROR" 2>"$WORK/log" || fail "$(cat "$WORK/log")"
    mkdir "$TREE/test"
    cp "$0" "$1"/flotilla_*.deb "$1"/flotilla-*.tar.gz "$TREE/test"
    echo "127.0.0.1 localhost" >"$TREE/etc/hosts"
    ln -s /dev/null "$TREE/etc/systemd/system/console-getty.service"
}

clean_up() {
    if [ -n "${CONTAINER-}" ]; then
        # The end of process 1 ends all processes of its namespace.
        kill -KILL "${INIT:-$CONTAINER}" 2>/dev/null || true
        wait "$CONTAINER" 2>/dev/null || true
    fi
    [ ! -d "${CGROUP-}" ] || find "$CGROUP" -depth -type d -exec rmdir {} + || true
    rm -rf --one-file-system "$WORK"
}

find_init() {
    cat "$WORK/log"
    INIT=$(tr -d ' ' <"/proc/$CONTAINER/task/$CONTAINER/children") &&
        [ -n "$INIT" ] && [ "$(cat "/proc/$INIT/comm")" = systemd ]
}

outside() {
    check_host
    WORK=$(mktemp -d)
    TREE=$WORK/tree
    trap clean_up EXIT
    chmod 755 "$WORK"
    local cgroups
    cgroups=$(findmnt --first-only --noheadings --types cgroup2 --output TARGET) &&
        CGROUP=$cgroups$(sed -n 's/^0:://p' /proc/self/cgroup)/flotilla-test-${WORK##*.} &&
        mkdir "$CGROUP" || fail "it cannot create a cgroup (version 2) for systemd"
    build_tree "$1"
    step "boot"
    (
        echo "$BASHPID" >"$CGROUP/cgroup.procs"
        exec setpriv --pdeathsig KILL \
            unshare --pid --kill-child --mount --net --ipc --uts --cgroup "$0" --boot "$TREE"
    ) </dev/null >"$WORK/log" 2>&1 &
    CONTAINER=$!
    wait_for find_init
    nsenter --target "$INIT" --pid --mount --net --ipc --uts \
        env -i PATH=/usr/local/bin:/usr/bin:/bin "/test/${0##*/}" --inside </dev/null
}

case "${1-}" in
    --boot) boot "$2" ;;
    --inside) inside ;;
    "" | -*) echo "usage: scripts/test-package.sh DIR" >&2 && exit 2 ;;
    *) outside "$1" ;;
esac
