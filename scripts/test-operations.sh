#!/usr/bin/env bash
# Loads three nodes, adds a node, replaces a failed one, takes a backup and restores it into a new cluster.
#
#   scripts/test-operations.sh FLOTILLA FLOTILLA_LAB [MEGABYTES]
#
# The rows have 1,000 bytes and hardly compress; the default is 10,000 MB. A cgroup limits each node and its
# page cache to MEMORY_MIB (1024). Clients read and write other keys until the backup is done, and must get no
# error. After each change, the replicas must be identical and an export must have the digest of the input.
# Each step prints its duration, the peak memory of any node, and the peak disk use of all nodes and the backup.
# Allow five to six times the size in TMPDIR, where a failed run leaves its logs and data. The nodes listen above
# BASE_PORT (9300). The script needs root, Linux, jq and openssl.

set -euo pipefail

FLOTILLA=$(realpath "${1:?usage: scripts/test-operations.sh FLOTILLA FLOTILLA_LAB [MEGABYTES]}")
LAB=$(realpath "$2")
DIR=$(mktemp -d)
readonly FLOTILLA LAB DIR ROWS=$((${3:-10000} * 1000)) BASE_PORT=${BASE_PORT:-9300} WAIT_SECONDS=7200
readonly CONTROLLERS="1=127.0.0.1:$((BASE_PORT + 301)),2=127.0.0.1:$((BASE_PORT + 302)),\
3=127.0.0.1:$((BASE_PORT + 303))"
export FLOTILLA_ENDPOINTS="127.0.0.1:$((BASE_PORT + 1)),$((BASE_PORT + 2))" FLOTILLA_TIMEOUT=60s LC_ALL=C
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    readonly CGROUP=/sys/fs/cgroup/flotilla-$$ LIMIT_FILE=memory.max
else
    own=$(awk -F : '$2 == "memory" { print $3 }' /proc/self/cgroup)
    readonly CGROUP=/sys/fs/cgroup/memory$own/flotilla-$$ LIMIT_FILE=memory.limit_in_bytes
fi
pids=()

clean_up() {
    jobs -p | xargs -r kill -9 || true
    wait
    rmdir "$CGROUP"-* || true
    [ ! -d "$DIR" ] || { tail -n 30 "$DIR/log"; echo FAILED; } >&3
}

# The commands write to the log, and the results go to descriptor 3.
echo "test-operations: $ROWS rows; the log is $DIR/log"
exec 3>&1 >"$DIR/log" 2>&1
trap clean_up EXIT

flotilla() {
    timeout --foreground "$WAIT_SECONDS" "$FLOTILLA" "$@"
}

rows() {
    head -c $((ROWS * 741)) /dev/zero | openssl enc -aes-128-ctr -nosalt -pbkdf2 -k rows | base64 -w 988 |
        nl -n rz -w 12
}

start_node() {
    mkdir -p "$CGROUP-$1"
    echo $((${MEMORY_MIB:-1024} << 20)) >"$CGROUP-$1/$LIMIT_FILE"
    (
        echo "$BASHPID" >"$CGROUP-$1/cgroup.procs"
        exec "$FLOTILLA" node --node "$1" --cluster "$cluster" --dir "$DIR/node-$1" --controllers "$CONTROLLERS" \
            --listen "127.0.0.1:$((BASE_PORT + $1))" --backup-dirs "$DIR/backups"
    ) >>"$DIR/node-$1.log" 2>&1 &
    pids[$1]=$!
}

# The benchmark checks its keys for lost writes and stale reads.
run_clients() {
    until [ -e "$DIR/stop" ]; do
        "$LAB" bench --json --op mixed --prefix live: --keys 500 --rate 100 --warm-up 0 --duration 20s --disk "$DIR" |
            jq -c . >>"$DIR/clients"
    done
}

stop_clients() {
    touch "$DIR/stop"
    wait "$clients"
    jq -sr '"clients: \(map(.ops) | add) operations, \(map(.errors) | add) errors, " +
        "median p99 \(map(.p99_us) | sort | .[length / 2 | floor] / 1000 | round) ms, " +
        "slowest \(map(.max_us) | max / 1000 | round) ms"' "$DIR/clients" >&3
    jq -se 'all(.errors == 0)' "$DIR/clients"
}

destroy_node() {
    kill -9 "${pids[$1]}"
    wait "${pids[$1]}" || true
    unset "pids[$1]"
    rm -r "$DIR/node-$1"
}

# wait_until CONDITION: waits for a healthy cluster without moves, whose status meets the jq CONDITION.
wait_until() {
    local deadline=$((SECONDS + WAIT_SECONDS))
    local settled='([.nodes[].replicas[]?.group | values | [.config, .settled]] | unique)
        == [[.config.num, .config.num]]'
    until flotilla status --json | jq -e ".healthy and .active_moves == [] and $settled and ($1)" >/dev/null; do
        for pid in "${pids[@]}"; do kill -0 "$pid"; done
        ((SECONDS < deadline)) || { flotilla status; exit 1; }
        sleep 2
    done
}

create_cluster() {
    cluster=$(openssl rand -hex 16)
    for node in 1 2 3; do start_node "$node"; done
    flotilla init --groups-per-node 1
    # Otherwise replicas would start to move in the middle of a later step.
    flotilla ctl settings balance-replicas-after=0
    wait_until '(.groups | length) == 4'
}

load() {
    rows | flotilla import -
}

add_node() {
    start_node 4
    wait_until '(.groups | length) == 5'
}

replace_node() {
    destroy_node 3
    start_node 5
    until flotilla ctl nodes | grep ":$((BASE_PORT + 5))"; do
        kill -0 "${pids[5]}"
        sleep 1
    done
    flotilla ctl drain 3 --wait
    flotilla ctl remove-node 3
    wait_until true
}

back_up() {
    flotilla backup start "$DIR/backups/all" --wait
    flotilla backup verify "$DIR/backups/all" --deep
}

restore() {
    flotilla restore "$DIR/backups/all"
    wait_until true
}

verify() {
    flotilla check
    found=$(flotilla export - | grep -v -e '^#' -e '^live:' | openssl sha256)
    [ "$found" = "$expected" ] || { echo "the export has $found instead of $expected"; exit 1; }
}

sample_disk() {
    # Files disappear while du runs.
    du -sm "$DIR" >>"$DIR/disk" 2>/dev/null || true
}

step() {
    local started=$SECONDS memory disk
    : >"$DIR/disk"
    # This resets the peak memory of a process.
    for pid in "${pids[@]}"; do echo 5 >"/proc/$pid/clear_refs"; done
    "$1"
    sample_disk
    memory=$(for pid in "${pids[@]}"; do awk '/VmHWM/ { print $2 }' "/proc/$pid/status" || exit; done |
        sort -n | tail -n 1)
    disk=$(cut -f 1 "$DIR/disk" | sort -n | tail -n 1)
    printf '%-14s %5d s %6d MiB of memory %7d MiB of disk\n' \
        "$1" $((SECONDS - started)) $((memory / 1024)) "$disk" >&3
}

mkdir "$DIR/backups"
expected=$(rows | openssl sha256)
while sleep 2; do sample_disk; done &
sampler=$!
step create_cluster
run_clients &
clients=$!
for name in load verify add_node verify replace_node verify back_up; do step "$name"; done
stop_clients
for node in "${!pids[@]}"; do destroy_node "$node"; done
for name in create_cluster restore verify; do step "$name"; done
for node in "${!pids[@]}"; do destroy_node "$node"; done
kill "$sampler"
wait
rm -r "$DIR"
echo "test-operations: passed" >&3
