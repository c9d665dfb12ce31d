#!/usr/bin/env bash
# Runs typical workloads on an instrumented flotilla, which writes DIR/*.profraw for scripts/dist-build.sh.
# The compiler optimises code that does not run here for size, so every path whose speed matters belongs here.
#
#   scripts/dist-train.sh FLOTILLA FLOTILLA_LAB DIR

set -euo pipefail

DIR=$(realpath -m "${3:?usage: scripts/dist-train.sh FLOTILLA FLOTILLA_LAB DIR}")
readonly FLOTILLA=$1 LAB=$2 DIR CLUSTER=$DIR/cluster
# The ports are below those of `make up`, the tests and the benchmarks.
readonly BASE=6100

# The caller's settings and credentials are meant for another cluster.
unset "${!FLOTILLA_@}"
export FLOTILLA_ENDPOINTS=127.0.0.1:$((BASE + 1)),$((BASE + 2)),$((BASE + 3)) FLOTILLA_TIMEOUT=60s
export FLOTILLA_BACKUP_DIRS=$DIR/backup LLVM_PROFILE_FILE=$DIR/%p.profraw

fail() { echo "train: $*" >&2 && exit 1; }

# run PROGRAM ARGUMENT...: prints the program's output only if it fails.
run() {
    echo "train: ${*:2}" >&2
    "$@" >>"$DIR/log" 2>&1 || { tail -n 20 "$DIR/log" >&2 && fail "that step failed; the logs are in $DIR"; }
}

# bench SECONDS CLIENTS FLAG...
bench() { run "$LAB" bench --disk "$DIR" --keys 2000 --warm-up 0 --duration "$1" --clients "$2" "${@:3}"; }

# A node writes its profile when it exits, unless it crashes or is killed.
stop_cluster() {
    local pid pids
    pids=$(awk 1 "$CLUSTER"/node-*/pid)
    run "$FLOTILLA" down --dir "$CLUSTER"
    for pid in $pids; do
        [ -s "$DIR/$pid.profraw" ] || fail "process $pid wrote no profile; the logs are in $CLUSTER"
    done
    rm -rf "$CLUSTER"
}

mkdir -p "$DIR/backup"
trap '[ ! -d "$CLUSTER" ] || "$FLOTILLA" down --dir "$CLUSTER"' EXIT
trap 'exit 130' INT TERM

# Transactions across groups and shard moves need two groups.
run "$FLOTILLA" up --detach --dir "$CLUSTER" --base-port "$BASE" --groups 2
for op in put get; do
    bench 3 1 --op "$op"
    bench 5 64 --op "$op"
    bench 4 64 --op "$op" --target gateway
    bench 2 64 --op "$op" --target redis --redis "127.0.0.1:$((BASE + 201))" --prefix redis:
    bench 4 64 --op "$op" --target etcd --etcd "127.0.0.1:$((BASE + 401))"
done
bench 2 1 --op mixed --target gateway
bench 2 64 --op mixed --target gateway --connections 64
bench 2 64 --op scan --target etcd --etcd "127.0.0.1:$((BASE + 402))"
bench 2 64 --op txn --target etcd --etcd "127.0.0.1:$((BASE + 402))"
bench 3 64 --op scan
bench 3 64 --op txn
bench 2 64 --op txn-local
bench 3 64 --op put --watchers 1000
run python3 "$(dirname "$0")/dist-train.py" $((BASE + 101)) $((BASE + 201))
run "$FLOTILLA" export "$DIR/export.tsv"
run "$FLOTILLA" import "$DIR/export.tsv"
run "$LAB" bench move --moves 1 --shard-bytes 5MB --baseline 1s --rate 100 --other-rate 100
run "$FLOTILLA" backup start --wait "$DIR/backup"
stop_cluster

run "$FLOTILLA" up --detach --dir "$CLUSTER" --base-port "$BASE" --secure
source "$CLUSTER/client.env"
bench 4 64 --op mixed
stop_cluster
