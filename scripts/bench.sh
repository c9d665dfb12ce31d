#!/usr/bin/env bash
# Runs the benchmarks of wiki/Performance.md. All servers run on this host, use the same disk and fsync every
# write. Each part starts its own servers, and stops them and deletes their data when it ends.
#
#   scripts/bench.sh [path of the flotilla binary]
#
# BENCH_PARTS selects the parts (default: all but scaling, which takes about half an hour and 10 GB of disk):
#
#   comparison   puts, gets and scans on the default cluster, beside three etcd members and one Redis server
#   groups       idle cost, puts and gets with 256 shards in different numbers of groups
#   ycsb         the YCSB workloads A to F on the same three systems
#   large        one long run with several times more data than a node's memory limit
#   transactions transactions beside puts and gets on the same systems, and the cost of watchers
#   moves        shard moves in a cluster of nine groups
#   redis        the Redis protocol: SET with and without pipelines, and a script beside four INCR loops
#   scaling      puts and transactions on 3 and on 9 nodes, each limited to the same share of a core
#
# Each of the first five saves its raw results as PART.json, draws PART.svg and prints a table for the page.
# `flotilla-lab bench plot FILE...` does the last two again without measuring. scripts/tool.sh provides the
# peers. The other parts only print their results.
#
#   BENCH_RESULTS         directory for results and plots (default: wiki/performance)
#   BENCH_DIR             directory for data; not on tmpfs (default: cargo's target directory)
#   BENCH_BASE_PORT       first port; the script uses 400 for each cluster (default: 17100)
#   BENCH_PEERS           systems to compare with; "" for none (default: "etcd redis")
#   BENCH_ETCD            etcd's binary (default: that of scripts/tool.sh)
#   BENCH_SECONDS         length of each run, except in `large` (default: 3)
#   BENCH_WARM_UP         unmeasured load before each run (default: 1s)
#   BENCH_ROUNDS          runs per system and workload; the median is reported (default: 3)
#   BENCH_OPS             comparison: workloads (default: put,get,scan)
#   BENCH_CLIENTS         comparison: client counts (default: 1,16,64,256)
#   BENCH_GROUPS          groups: numbers of groups (default: 1,8,32,128)
#   BENCH_IDLE_SECONDS    groups: time to settle, and then length of the idle measurement (default: 10)
#   BENCH_YCSB_KEYS       ycsb: number of keys (default: 1000000)
#   BENCH_LARGE_KEYS      large: number of keys, with values of 1 KiB (default: 1000000)
#   BENCH_LARGE_MEMORY    large: memory limit of each node (default: 256MiB)
#   BENCH_LARGE_SECONDS   large: length of the run (default: 600)
#   BENCH_WATCHERS        transactions: number of watchers (default: 1000)
#   BENCH_MOVES           moves: number of moves (default: 4)
#   BENCH_SHARD_BYTES     moves: size of the moving shard (default: 100MB)
#   BENCH_CGROUP          scaling: a writable cgroup whose children have the CPU controller; for root, that is
#                         /sys/fs/cgroup (the default), or /sys/fs/cgroup/cpu with cgroups v1
#   BENCH_NODE_MILLICORES scaling: CPU limit of each node, at least 50 (default: 125)

set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

readonly FLOTILLA=${1:-${CARGO_TARGET_DIR:-target}/dist/flotilla}
readonly ALL_PARTS="comparison groups ycsb large transactions moves redis scaling"
readonly PARTS=${BENCH_PARTS:-${ALL_PARTS% scaling}} PEERS=${BENCH_PEERS-etcd redis}
readonly RESULTS=${BENCH_RESULTS:-wiki/performance} PARENT=${BENCH_DIR:-${CARGO_TARGET_DIR:-target}}
readonly BASE=${BENCH_BASE_PORT:-17100} PORTS_PER_CLUSTER=400
readonly WARM_UP=${BENCH_WARM_UP:-1s}
readonly RUN_SECONDS=${BENCH_SECONDS:-3} ROUNDS=${BENCH_ROUNDS:-3}
readonly TIMING=(--duration "$RUN_SECONDS" --warm-up "$WARM_UP" --rounds "$ROUNDS")
# The peers take the ports of a second cluster. Member i of etcd serves clients on ETCD_BASE + i.
readonly ETCD_BASE=$((BASE + PORTS_PER_CLUSTER))
readonly ETCD_ENDPOINTS=127.0.0.1:$((ETCD_BASE + 1)),$((ETCD_BASE + 2)),$((ETCD_BASE + 3))
readonly REDIS_PORT=$((ETCD_BASE + 21))

log() { echo "bench: $*" >&2; }
fail() {
    log "$*"
    exit 1
}

for part in ${PARTS//,/ }; do
    [[ " $ALL_PARTS " == *" $part "* ]] || fail "BENCH_PARTS contains '$part'; the choices are: $ALL_PARTS"
done
for peer in ${PEERS//,/ }; do
    [[ $peer =~ ^(etcd|redis)$ ]] || fail "BENCH_PEERS contains '$peer'; the choices are etcd and redis"
done
[ -x "$FLOTILLA" ] && [ -x "$FLOTILLA-lab" ] ||
    fail "$FLOTILLA or $FLOTILLA-lab is missing; make bench builds them"
mkdir -p "$PARENT" "$RESULTS"
case $(stat -f -c %T "$PARENT") in
    tmpfs | ramfs)
        fail "$PARENT is in memory, where fsync does nothing: set BENCH_DIR to a directory on a disk" ;;
esac
dir=$(mktemp -d "$PARENT/bench.XXXXXX")

pids=()
cgroups=()
stop_servers() {
    local pid cluster cgroup
    for cluster in "$dir"/flotilla-*; do
        [ ! -d "$cluster" ] || "$FLOTILLA" down --dir "$cluster" >/dev/null 2>&1 || true
    done
    # Their data is deleted next, and a graceful shutdown of all etcd members takes several seconds.
    for pid in "${pids[@]}"; do { kill -KILL "$pid" && wait "$pid"; } 2>/dev/null || true; done
    pids=()
    for cgroup in "${cgroups[@]}"; do rmdir "$cgroup" || true; done
    cgroups=()
    rm -rf "${dir:?}"/*
}
trap 'stop_servers; rmdir "$dir"' EXIT
trap 'exit 130' INT TERM

# start_cluster INDEX [FLAG...]: starts a cluster in $dir/flotilla-INDEX and exports three of its endpoints.
start_cluster() {
    local base=$((BASE + $1 * PORTS_PER_CLUSTER))
    export FLOTILLA_ENDPOINTS=127.0.0.1:$((base + 1)),$((base + 2)),$((base + 3))
    "$FLOTILLA" up --detach --dir "$dir/flotilla-$1" --base-port "$base" "${@:2}" >"$dir/up" 2>&1 || {
        cat "$dir/up" >&2
        fail "the cluster failed to start"
    }
}

# describe_flotilla TEXT: adds Flotilla's version and configuration to the description of the results.
describe_flotilla() {
    descriptions+=(--describe "flotilla=$("$FLOTILLA" --version); 3 nodes; $1; each group has 3 replicas, \
and a quorum fsyncs every write before it is acknowledged")
}

# start_etcd PROGRAM
start_etcd() {
    local member members="" client peer
    for member in 1 2 3; do members+=${members:+,}m$member=http://127.0.0.1:$((ETCD_BASE + 10 + member)); done
    for member in 1 2 3; do
        client=http://127.0.0.1:$((ETCD_BASE + member)) peer=http://127.0.0.1:$((ETCD_BASE + 10 + member))
        "$1" --name "m$member" --data-dir "$dir/etcd-$member" \
            --initial-cluster "$members" --initial-cluster-state new \
            --listen-peer-urls "$peer" --initial-advertise-peer-urls "$peer" \
            --listen-client-urls "$client" --advertise-client-urls "$client" >"$dir/etcd-$member.log" 2>&1 &
        pids+=($!)
    done
    descriptions+=(--describe "etcd=$("$1" --version | sed -n 1p); one Raft group of 3 members with default \
settings; clients use gRPC through tonic and connect to the leader")
}

# start_redis PROGRAM
start_redis() {
    mkdir "$dir/redis"
    "$1" --bind 127.0.0.1 --port "$REDIS_PORT" --dir "$dir/redis" --appendonly yes --appendfsync always \
        --save "" --daemonize no >"$dir/redis.log" 2>&1 &
    pids+=($!)
    descriptions+=(--describe "redis=$("$1" --version | sed 's/ sha=.*//'); a single server with **no \
replication** and appendfsync always; clients use the redis crate")
}

# find_peer PEER: prints the path of its server.
find_peer() {
    case $1 in
        etcd) if [ -n "${BENCH_ETCD-}" ]; then echo "$BENCH_ETCD"; else scripts/tool.sh etcd; fi ;;
        redis) scripts/tool.sh redis-server ;;
    esac
}

# wait_until_ready PEER: waits until a put to PEER succeeds.
wait_until_ready() {
    local try
    for try in $(seq 50); do
        "$FLOTILLA-lab" bench --target "$1" --etcd "$ETCD_ENDPOINTS" --redis "127.0.0.1:$REDIS_PORT" \
            --disk "$dir" --clients 1 --keys 1 --warm-up 0 --duration 50ms >"$dir/probe" 2>&1 && return
        sleep 0.2
    done
    cat "$dir/probe" >&2
    tail -n 5 "$dir/$1"*.log >&2 || true
    fail "$1 is not ready after $try attempts"
}

# measure SUBCOMMAND [FLAG...]: runs the benchmark of the current part, and publishes valid results.
measure() {
    "$FLOTILLA-lab" bench "$@" "${descriptions[@]}" --results "$results" >/dev/null
    mv "$results" "$RESULTS/$part.json"
    "$FLOTILLA-lab" bench plot "$RESULTS/$part.json"
}

# compare_with_peers SUBCOMMAND [FLAG...]: starts the default cluster and the peers, and measures them.
compare_with_peers() {
    local peer program targets=flotilla
    start_cluster 0
    describe_flotilla "default settings, with 64 shards in 2 groups"
    for peer in ${PEERS//,/ }; do
        program=$(find_peer "$peer") || fail "$peer is unavailable; remove it from BENCH_PEERS"
        "start_$peer" "$program"
        wait_until_ready "$peer"
        targets+=,$peer
    done
    measure "$1" --target "$targets" --etcd "$ETCD_ENDPOINTS" --redis "127.0.0.1:$REDIS_PORT" \
        --disk "$dir" "${TIMING[@]}" "${@:2}"
}

run_comparison() {
    compare_with_peers matrix --ops "${BENCH_OPS:-put,get,scan}" --clients "${BENCH_CLIENTS:-1,16,64,256}"
}

run_groups() {
    local counts=${BENCH_GROUPS:-1,8,32,128} idle=${BENCH_IDLE_SECONDS:-10} count index=0 clusters=()
    for count in ${counts//,/ }; do
        # The reserve is a file of a fixed size, which would hide what the groups cost.
        FLOTILLA_DISK_RESERVE_BYTES=1MiB start_cluster "$index" --shards 256 --groups "$count"
        clusters+=(--dir "$dir/flotilla-$index")
        index=$((index + 1))
    done
    describe_flotilla "default settings, except for a disk reserve of 1 MiB instead of up to 128 MiB"
    sleep "$idle"
    measure groups "${clusters[@]}" --idle "$idle" "${TIMING[@]}"
}

run_ycsb() {
    compare_with_peers matrix --ops ycsb-a,ycsb-b,ycsb-c,ycsb-d,ycsb-e,ycsb-f --clients 64 \
        --keys "${BENCH_YCSB_KEYS:-1000000}"
}

run_large() {
    local memory=${BENCH_LARGE_MEMORY:-256MiB}
    FLOTILLA_MEMORY_LIMIT_BYTES=$memory start_cluster 0
    describe_flotilla "\`--memory-limit-bytes $memory\`, with 64 shards in 2 groups"
    measure large --dir "$dir/flotilla-0" --keys "${BENCH_LARGE_KEYS:-1000000}" --value-size 1KiB \
        --duration "${BENCH_LARGE_SECONDS:-600}" --warm-up "$WARM_UP"
}

run_transactions() {
    # The peers use the ports of cluster 1.
    start_cluster 2
    compare_with_peers transactions --watched-cluster "$FLOTILLA_ENDPOINTS" \
        --watchers "${BENCH_WATCHERS:-1000}"
}

run_moves() {
    start_cluster 0 --groups 9
    "$FLOTILLA-lab" bench move --moves "${BENCH_MOVES:-4}" --shard-bytes "${BENCH_SHARD_BYTES:-100MB}"
}

# print_ratio TITLE: reads two rates for each round, and prints those of the round with the median ratio.
print_ratio() {
    awk '{ print $1 / $2, $1, $2 }' | sort -g | awk -v title="$1" '
        { rounds[NR] = sprintf("%.0f/s and %.0f/s, ratio %.2f", $2, $3, $1) }
        END { if (NR) print title ": " rounds[int((NR + 1) / 2)] }'
}

# redis_rate NODE ARGUMENT...: prints the commands per second of redis-benchmark, which fails at any error.
redis_rate() {
    "$(scripts/tool.sh redis-benchmark)" -p $((BASE + 200 + $1)) --csv --duration "$RUN_SECONDS" "${@:2}" |
        awk -F '","' 'END { print $2 }'
}

run_redis() {
    local sets=(-c 64 -d 256 -r 10000 -t set) first second
    local script="return redis.call('SET', KEYS[1], (redis.call('GET', KEYS[1]) or 0) + 1)"
    start_cluster 0
    for _ in $(seq "$ROUNDS"); do
        first=$(redis_rate 1 -P 16 "${sets[@]}")
        second=$(redis_rate 1 "${sets[@]}")
        echo "$first $second"
    done | print_ratio "SET with and without -P 16"
    # The loops use another node, so that they cannot share the script's commits.
    for _ in $(seq "$ROUNDS"); do
        redis_rate 2 -c 4 INCR counter >"$dir/loops" &
        first=$(redis_rate 1 -c 1 EVAL "$script" 1 counter)
        wait $!
        echo "$first $(awk '{ print $1 / 4 }' "$dir/loops")"
    done | print_ratio "a script and one of four INCR loops on its key"
}

# limit_cpu PID: moves a node into a cgroup of its own. The period is short, so that it causes no elections.
limit_cpu() {
    local cgroup=${BENCH_CGROUP:-/sys/fs/cgroup}/flotilla-bench-$1 period_us=20000
    local quota_us=$((period_us * ${BENCH_NODE_MILLICORES:-125} / 1000))
    mkdir "$cgroup" || fail "cannot create $cgroup: set BENCH_CGROUP to a cgroup that you may write to"
    cgroups+=("$cgroup")
    if [ -e "$cgroup/cpu.max" ]; then
        echo "$quota_us $period_us" >"$cgroup/cpu.max"
    elif [ -e "$cgroup/cpu.cfs_quota_us" ]; then
        echo "$period_us" >"$cgroup/cpu.cfs_period_us"
        echo "$quota_us" >"$cgroup/cpu.cfs_quota_us"
    else
        fail "$cgroup has no CPU controller: set BENCH_CGROUP to a cgroup whose children have one"
    fi
    echo "$1" >"$cgroup/cgroup.procs"
}

# scaled_rate INDEX NODES OP: prints a cluster's operations per second, with 64 clients for each node.
scaled_rate() {
    "$FLOTILLA-lab" bench --endpoints "127.0.0.1:$((BASE + $1 * PORTS_PER_CLUSTER + 1))" --disk "$dir" \
        --op "$3" --clients $((64 * $2)) --connections 4 --keys $((10000 * $2)) --duration "$RUN_SECONDS" \
        --warm-up "$WARM_UP" --json | sed -n 's/.*"ops_per_s": *\([0-9.]*\).*/\1/p'
}

# pin_leaders NODES: makes node i lead group i, because a node with two leaders would limit all transactions.
pin_leaders() {
    local node
    for node in $(seq "$1"); do "$FLOTILLA" ctl transfer-leader "$node" "$node" >/dev/null; done
}

run_scaling() {
    local file op first second
    start_cluster 0 --nodes 9 --groups 9
    pin_leaders 9
    start_cluster 1 --nodes 3 --groups 3
    pin_leaders 3
    for file in "$dir"/flotilla-*/node-*/pid; do limit_cpu "$(<"$file")"; done
    for op in put txn; do
        for _ in $(seq "$ROUNDS"); do
            first=$(scaled_rate 0 9 "$op")
            second=$(scaled_rate 1 3 "$op")
            echo "$first $second"
        done | print_ratio "$op on 9 and on 3 nodes"
    done
}

for part in ${PARTS//,/ }; do
    descriptions=() started=$SECONDS results=$PARENT/bench-$part.json
    "run_$part"
    stop_servers
    log "$part took $((SECONDS - started)) s"
done
