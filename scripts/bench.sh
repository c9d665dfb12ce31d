#!/usr/bin/env bash
# Benchmarks Flotilla against etcd and Redis. All servers run on this host, use the same disk and fsync every
# write.
#
# Part 1 compares the default Flotilla cluster (three nodes, two shard groups) with a three-member etcd
# cluster and a single Redis server. It writes the results into wiki/Performance.md and a plot next to it.
# Part 2 starts a fresh Flotilla cluster with nine groups, and prints its startup time, its idle resource
# usage and the results of `flotilla-lab bench move`. On exit, the script stops all servers and deletes their
# data.
#
#   scripts/bench.sh [path of the flotilla binary]
#
#   BENCH_SECONDS       length of each run (default: 3)
#   BENCH_ROUNDS        runs per target and workload; the median is reported (default: 1)
#   BENCH_OPS           workloads (default: put,get)
#   BENCH_CLIENTS       client counts (default: 1,16,64,256)
#   BENCH_GROUPS        shard groups of the Flotilla cluster in part 1 (default: 2, as for `flotilla up`)
#   BENCH_PEERS         systems to compare with; "" for none (default: "etcd redis")
#   BENCH_PAGE          Markdown file to update; "" for none (default: wiki/Performance.md)
#   BENCH_DIR           directory for data and results; not on tmpfs (default: cargo's target directory)
#   BENCH_BASE_PORT     start of the port range to use (default: 17100)
#   BENCH_MOVES         shard moves in part 2; 0 skips part 2 (default: 4)
#   BENCH_SHARD_BYTES   size of the moving shard (default: 100MB)
#   BENCH_IDLE_SECONDS  length of the idle measurement (default: 10)

set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

readonly FLOTILLA=${1:-${CARGO_TARGET_DIR:-target}/release/flotilla}
readonly SECONDS_EACH=${BENCH_SECONDS:-3} ROUNDS=${BENCH_ROUNDS:-1}
readonly OPS=${BENCH_OPS:-put,get} CLIENTS=${BENCH_CLIENTS:-1,16,64,256}
readonly GROUP_COUNT=${BENCH_GROUPS:-2}
readonly PEERS=${BENCH_PEERS-etcd redis}
readonly PAGE=${BENCH_PAGE-wiki/Performance.md}
readonly MOVES=${BENCH_MOVES:-4} SHARD_BYTES=${BENCH_SHARD_BYTES:-100MB}
readonly IDLE_SECONDS=${BENCH_IDLE_SECONDS:-10}
readonly BASE=${BENCH_BASE_PORT:-17100}
readonly PARENT=${BENCH_DIR:-${CARGO_TARGET_DIR:-target}}

log() { echo "bench: $*" >&2; }
fail() {
    log "$*"
    exit 1
}

[ -x "$FLOTILLA" ] && [ -x "$FLOTILLA-lab" ] ||
    fail "$FLOTILLA or $FLOTILLA-lab is missing; build them with: make lab"
mkdir -p "$PARENT"
dir=$(mktemp -d "$PARENT/bench.XXXXXX")
case $(stat -f -c %T "$dir") in
    tmpfs | ramfs)
        fail "$dir is in memory, where fsync does nothing: set BENCH_DIR to a directory on a disk" ;;
esac

pids=()
cleanup() {
    local pid cluster
    for cluster in "$dir"/flotilla-*; do
        [ ! -d "$cluster" ] || "$FLOTILLA" down --dir "$cluster" >/dev/null 2>&1 || true
    done
    for pid in "${pids[@]}"; do kill "$pid" 2>/dev/null || true; done
    for pid in "${pids[@]}"; do wait "$pid" 2>/dev/null || true; done
    rm -rf "$dir"
}
trap cleanup EXIT
trap 'exit 130' INT TERM

# start_cluster NAME BASE_PORT GROUPS: starts a three-node cluster and exports FLOTILLA_ENDPOINTS for it.
start_cluster() {
    export FLOTILLA_ENDPOINTS=127.0.0.1:$(($2 + 1)),127.0.0.1:$(($2 + 2)),127.0.0.1:$(($2 + 3))
    "$FLOTILLA" up --detach --dir "$dir/flotilla-$1" --base-port "$2" --groups "$3" >"$dir/up" 2>&1 || {
        cat "$dir/up" >&2
        fail "the cluster failed to start"
    }
}

etcd_endpoints() { echo "127.0.0.1:$((BASE + 401)),127.0.0.1:$((BASE + 402)),127.0.0.1:$((BASE + 403))"; }

start_etcd() {
    local member peers="" name
    for member in 1 2 3; do peers+=${peers:+,}m$member=http://127.0.0.1:$((BASE + 410 + member)); done
    for member in 1 2 3; do
        name=m$member
        etcd --name "$name" --data-dir "$dir/etcd-$name" \
            --initial-cluster "$peers" --initial-cluster-state new \
            --listen-peer-urls "http://127.0.0.1:$((BASE + 410 + member))" \
            --initial-advertise-peer-urls "http://127.0.0.1:$((BASE + 410 + member))" \
            --listen-client-urls "http://127.0.0.1:$((BASE + 400 + member))" \
            --advertise-client-urls "http://127.0.0.1:$((BASE + 400 + member))" >"$dir/etcd-$name.log" 2>&1 &
        pids+=($!)
    done
}

start_redis() {
    mkdir -p "$dir/redis"
    redis-server --bind 127.0.0.1 --port $((BASE + 421)) --dir "$dir/redis" --appendonly yes \
        --appendfsync always --save "" --daemonize no >"$dir/redis.log" 2>&1 &
    pids+=($!)
}

# wait_until_ready TARGET: waits until a put to TARGET succeeds.
wait_until_ready() {
    local try
    for try in $(seq 50); do
        "$FLOTILLA-lab" bench --target "$1" --etcd "$(etcd_endpoints)" --redis "127.0.0.1:$((BASE + 421))" \
            --disk "$dir" --clients 1 --keys 1 --warm-up 0 --duration 50ms >"$dir/probe" 2>&1 && return
        sleep 0.2
    done
    cat "$dir/probe" >&2
    tail -n 5 "$dir/$1"*.log >&2 || true
    fail "$1 is not ready after $try attempts"
}

targets=flotilla
descriptions=(--describe "flotilla=$("$FLOTILLA" --version); 3 nodes with default node settings; \
Raft groups: $GROUP_COUNT, each with 3 replicas; a quorum fsyncs every write before it is acknowledged")
for peer in $PEERS; do
    case $peer in
        etcd) program=etcd package=etcd-server ;;
        redis) program=redis-server package=redis-server ;;
        *) fail "BENCH_PEERS contains '$peer'; the choices are etcd and redis" ;;
    esac
    command -v $program >/dev/null || {
        log "SKIPPING $peer, which is not installed; as root, run: apt-get install -y $package"
        continue
    }
    "start_$peer"
    wait_until_ready "$peer"
    targets+=,$peer
    case $peer in
        etcd)
            descriptions+=(--describe "etcd=$(etcd --version | head -n 1); one Raft group of 3 members \
with default settings; clients use the etcd-client crate and connect to the leader")
            ;;
        redis)
            descriptions+=(--describe "redis=$(redis-server --version | sed 's/ sha=.*//'); a single server \
with **no replication** and appendfsync always; clients use the redis crate")
            ;;
    esac
done
start_cluster comparison "$BASE" "$GROUP_COUNT"

arguments=()
if [ -n "$PAGE" ]; then
    arguments+=(--page "$PAGE" --plot "$(dirname "$PAGE")/performance.svg")
fi
"$FLOTILLA-lab" bench matrix --target "$targets" --etcd "$(etcd_endpoints)" \
    --redis "127.0.0.1:$((BASE + 421))" --disk "$dir" \
    --ops "$OPS" --clients "$CLIENTS" --duration "$SECONDS_EACH" --warm-up 1s --rounds "$ROUNDS" \
    --results "$PARENT/bench-results.json" "${descriptions[@]}" "${arguments[@]}"
log "wrote all results to $PARENT/bench-results.json${PAGE:+ and the table to $PAGE}"
[ "$MOVES" != 0 ] || exit 0

# Part 2. Stop the servers of part 1 first, so that the new cluster has the host to itself.
"$FLOTILLA" down --dir "$dir/flotilla-comparison" >/dev/null
for pid in "${pids[@]}"; do kill "$pid" && wait "$pid" || true; done
pids=()

report() { printf '%-52s %s\n' "$1" "$2"; }
now_ms() { echo $(($(date +%s%N) / 1000000)); }
# per_node FUNCTION: calls FUNCTION PID DIRECTORY for each node, and joins the outputs into one line.
per_node() {
    local node
    for node in "$dir"/flotilla-standalone/node-*; do "$1" "$(cat "$node/pid")" "$node"; done | tr '\n' ' '
}
cpu_ms() {
    awk -v hz="$(getconf CLK_TCK)" '{ sub(/.*\) /, ""); print ($12 + $13) * 1000 / hz }' "/proc/$1/stat"
}
resident_kb() { awk '/^VmRSS/ { print $2 }' "/proc/$1/status"; }
written_bytes() { awk '/^write_bytes/ { print $2 }' "/proc/$1/io"; }
disk_kb() { du -sk "$2" | cut -f1; }

started_ms=$(now_ms)
start_cluster standalone $((BASE + 500)) 9
report "startup until serving (3 nodes, 9 groups)" "$(($(now_ms) - started_ms)) ms"
"$FLOTILLA" put first value >/dev/null
report "startup until the first put is acknowledged" "$(($(now_ms) - started_ms)) ms"
sleep 5
cpu=$(per_node cpu_ms) written=$(per_node written_bytes)
sleep "$IDLE_SECONDS"
report "idle: CPU ms per node, at the start" "$cpu"
report "  and $IDLE_SECONDS s later" "$(per_node cpu_ms)"
report "idle: bytes written per node, at the start" "$written"
report "  and $IDLE_SECONDS s later" "$(per_node written_bytes)"
report "idle: resident memory per node, kB" "$(per_node resident_kb)"
report "idle: disk usage per node, kB" "$(per_node disk_kb)"
"$FLOTILLA-lab" bench move --moves "$MOVES" --shard-bytes "$SHARD_BYTES"
"$FLOTILLA-lab" bench move --moves "$MOVES" --shard-bytes "$SHARD_BYTES" --prefilled --idle --baseline 8s
