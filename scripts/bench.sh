#!/usr/bin/env bash
# Runs the benchmarks of wiki/Performance.md. All servers run on this host, use the same disk and fsync every
# write. Each part starts its own servers, and stops them and deletes their data when it ends.
#
#   scripts/bench.sh [path of the flotilla binary]
#
# BENCH_PARTS selects the parts (default: all but scaling and balancing; two hours, 20 GB of disk):
#
#   features     server CPU for each operation in each interface, beside etcd or Valkey: `flotilla-lab bench features`
#   groups       idle cost, puts and gets with 256 shards in different numbers of groups
#   ycsb         the YCSB workloads A to F, beside three etcd members and one Redis server
#   large        one long run with several times more data than a node's memory limit
#   distance     puts and gets with a delay between the nodes, beside etcd
#   scaling      puts, transactions and gets on 3, 6 and 9 nodes with equal CPU limits, beside etcd
#   balancing    throughput and moves while 6 such nodes spread hot shards that start in one group
#   moves        shard moves in a cluster of nine groups
#   backup       the cost of continuous backup, and the write pauses of a backup and a cutover; needs jq and curl
#
# `features` saves its table as features.txt, and `moves` and `backup` only print their results. Each of the others
# saves its raw results as PART.json, draws PART.svg and prints a table. `flotilla-lab bench plot FILE...` does the
# last two again without measuring. scripts/tool.sh provides the peers.
#
# The script refuses a development build, runs shorter than 10 seconds, and a host that is busy before or
# after a part. If BENCH_RESULTS is another directory than the wiki's, it only warns.
#
#   BENCH_RESULTS         directory for results and plots (default: wiki/performance)
#   BENCH_DIR             directory for data; not on tmpfs (default: cargo's target directory)
#   BENCH_BASE_PORT       first port; the script uses 500 for each cluster (default: 17100)
#   BENCH_PEERS           systems to compare with; "" for none; `features` takes both or none (default: "etcd redis")
#   BENCH_ETCD            etcd's binary, except in `features` (default: that of scripts/tool.sh)
#   BENCH_SECONDS         length of each run, except in `features`, `large` and `balancing` (default: 10)
#   BENCH_WARM_UP         unmeasured load before each run (default: 1s)
#   BENCH_ROUNDS          runs per system and workload; the median is reported (default: 3)
#   BENCH_ROWS            features: names of rows, in which * stands for any text (default: *)
#   BENCH_ROW_TIME        features: length of each run (default: 2s)
#   BENCH_OPS             distance: workloads (default: put,get)
#   BENCH_CLIENTS         distance: client counts (default: 16,64)
#   BENCH_ROUND_TRIPS     distance: round-trip times between the nodes (default: 2ms,20ms)
#   BENCH_GROUPS          groups: numbers of groups (default: 1,8,32,128)
#   BENCH_IDLE_SECONDS    groups: time to settle, and then length of the idle measurement (default: 10)
#   BENCH_YCSB_KEYS       ycsb: number of keys (default: 1000000)
#   BENCH_LARGE_KEYS      large: number of keys, with values of 1 KiB (default: 1000000)
#   BENCH_LARGE_MEMORY    large: memory limit of each node (default: 256MiB)
#   BENCH_LARGE_SECONDS   large: length of the run (default: 600)
#   BENCH_MOVES           moves: number of moves (default: 4)
#   BENCH_SHARD_BYTES     moves: size of the moving shard (default: 100MB)
#   BENCH_BACKUP_MB       backup: size of the data in MB; the disk needs ten times as much (default: 2000)
#   BENCH_BACKUP_MEMORY   backup: memory limit of each of the six nodes (default: 512MiB)
#   BENCH_BACKUP_RATE     backup: puts per second during the cutover and the lighter backups (default: 1000)
#   BENCH_NODES           scaling: numbers of nodes (default: 3,6,9)
#   BENCH_HOT_SECONDS     balancing: time for which each hot set lasts (default: 480); the even one lasts an eighth
#   BENCH_CGROUP          scaling, balancing: a writable cgroup whose children have the CPU controller; for root,
#                         /sys/fs/cgroup (the default), or /sys/fs/cgroup/cpu with cgroups v1
#   BENCH_NODE_MILLICORES scaling, balancing: CPU limit of each node, at least 50 (default: 125)

set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

readonly FLOTILLA=${1:-${CARGO_TARGET_DIR:-target}/dist/flotilla}
readonly ALL_PARTS="features groups ycsb large distance moves backup scaling balancing"
readonly PARTS=${BENCH_PARTS:-${ALL_PARTS% scaling *}} PEERS=${BENCH_PEERS-etcd redis}
readonly RESULTS=${BENCH_RESULTS:-wiki/performance} PARENT=${BENCH_DIR:-${CARGO_TARGET_DIR:-target}}
readonly BASE=${BENCH_BASE_PORT:-17100} PORTS_PER_CLUSTER=500
readonly RUN_SECONDS_MIN=10 BUSY_PERCENT_MAX=20
readonly WARM_UP=${BENCH_WARM_UP:-1s}
readonly RUN_SECONDS=${BENCH_SECONDS:-10} ROUNDS=${BENCH_ROUNDS:-3}
readonly TIMING=(--duration "$RUN_SECONDS" --warm-up "$WARM_UP" --rounds "$ROUNDS")
# Node i serves clients on its cluster's first port plus i. These are the offsets of its other ports.
readonly PEER_OFFSET=300 PROXY_OFFSET=350
# The peers take the ports of cluster 1.
readonly ETCD_BASE=$((BASE + PORTS_PER_CLUSTER))
readonly ETCD_ENDPOINTS=127.0.0.1:$((ETCD_BASE + 1)),$((ETCD_BASE + 2)),$((ETCD_BASE + 3))
readonly REDIS_PORT=$((ETCD_BASE + 21))
readonly TWO_GROUPS="3 nodes; default settings, except for 2 groups; 64 shards"

log() { echo "bench: $*" >&2; }
fail() {
    log "$*"
    exit 1
}

# refuse_to_publish REASON...: fails if the results are meant for the wiki, and otherwise warns.
refuse_to_publish() {
    [ ! "$RESULTS" -ef wiki/performance ] || fail "$*, or set BENCH_RESULTS to a directory for trial results"
    log "warning: $*"
}

# Prints the hundredths of a second for which the CPUs were busy, or stolen by another virtual machine.
busy_ticks() { awk '/^cpu / { printf "%.0f", $2 + $3 + $4 + $7 + $8 + $9 }' /proc/stat; }

# Samples the CPUs while no server runs. The load average would still include the build or the previous part.
require_idle_host() {
    local before percent
    for _ in 1 2 3; do
        before=$(busy_ticks)
        sleep 2
        percent=$((($(busy_ticks) - before) / 2))
        ((percent > BUSY_PERCENT_MAX)) || return 0
    done
    refuse_to_publish "other programs use $percent% of a core, and the limit is $BUSY_PERCENT_MAX%: stop them"
}

for part in ${PARTS//,/ }; do
    [[ " $ALL_PARTS " == *" $part "* ]] || fail "BENCH_PARTS contains '$part'; the choices are: $ALL_PARTS"
done
for peer in ${PEERS//,/ }; do
    [[ $peer =~ ^(etcd|redis)$ ]] || fail "BENCH_PEERS contains '$peer'; the choices are etcd and redis"
done
[ -x "$FLOTILLA" ] && [ -x "$FLOTILLA-lab" ] ||
    fail "$FLOTILLA or $FLOTILLA-lab is missing; make bench builds them"
for seconds in "$RUN_SECONDS" "${BENCH_LARGE_SECONDS:-600}" "${BENCH_HOT_SECONDS:-480}"; do
    [[ $seconds =~ ^[1-9][0-9]*$ ]] || fail "the length of a run is '$seconds', but must be a number of seconds"
    ((seconds >= RUN_SECONDS_MIN)) ||
        refuse_to_publish "runs of $seconds s are too short: measure for at least $RUN_SECONDS_MIN s"
done
PROFILE=$(basename "$(dirname "$(realpath "$FLOTILLA")")")
[ "$PROFILE" != debug ] || refuse_to_publish "$FLOTILLA is a development build: run make bench"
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

# endpoints INDEX NODES: prints the client addresses of a cluster.
endpoints() {
    local base=$((BASE + $1 * PORTS_PER_CLUSTER))
    seq -s , -f '127.0.0.1:%.0f' $((base + 1)) $((base + $2))
}

# start_cluster INDEX [FLAG...]: starts a cluster in $dir/flotilla-INDEX and exports three of its endpoints.
start_cluster() {
    local base=$((BASE + $1 * PORTS_PER_CLUSTER))
    export FLOTILLA_ENDPOINTS=127.0.0.1:$((base + 1)),$((base + 2)),$((base + 3))
    "$FLOTILLA" up --detach --dir "$dir/flotilla-$1" --base-port "$base" "${@:2}" >"$dir/up" 2>&1 || {
        cat "$dir/up" >&2
        fail "the cluster failed to start"
    }
}

# describe_flotilla TEXT: adds Flotilla's version and configuration to the results' description.
describe_flotilla() {
    descriptions+=(--describe "flotilla=$("$FLOTILLA" --version), $PROFILE profile; $1; each group has \
3 replicas, and a quorum fsyncs every write before it is acknowledged")
}

# describe_etcd TEXT: does the same for etcd. TEXT says where the clients connect.
describe_etcd() {
    descriptions+=(--describe "etcd=$("$(find_etcd)" --version | sed -n 1p); one Raft group with default \
settings, on as many nodes; clients use gRPC through tonic and connect to $1")
}

find_etcd() { if [ -n "${BENCH_ETCD-}" ]; then echo "$BENCH_ETCD"; else scripts/tool.sh etcd; fi; }
has_peer() { [[ $PEERS == *$1* ]]; }

# start_etcd INDEX MEMBERS [OFFSET]: starts a cluster whose members reach each other on the ports at OFFSET.
start_etcd() {
    local base=$((BASE + $1 * PORTS_PER_CLUSTER)) url=http://127.0.0.1 program member members=""
    local advertised=$((base + ${3:-PEER_OFFSET}))
    program=$(find_etcd) || fail "etcd is unavailable; remove it from BENCH_PEERS"
    for member in $(seq "$2"); do members+=${members:+,}m$member=$url:$((advertised + member)); done
    for member in $(seq "$2"); do
        "$program" --name "m$member" --data-dir "$dir/etcd-$1-$member" \
            --initial-cluster "$members" --initial-cluster-state new \
            --listen-peer-urls "$url:$((base + PEER_OFFSET + member))" \
            --initial-advertise-peer-urls "$url:$((advertised + member))" \
            --listen-client-urls "$url:$((base + member))" \
            --advertise-client-urls "$url:$((base + member))" >"$dir/etcd-$1-$member.log" 2>&1 &
        pids+=($!)
    done
    wait_until_ready etcd --etcd "$(endpoints "$1" "$2")"
}

start_redis() {
    local program
    program=$(scripts/tool.sh redis-server) || fail "redis is unavailable; remove it from BENCH_PEERS"
    mkdir "$dir/redis"
    "$program" --bind 127.0.0.1 --port "$REDIS_PORT" --dir "$dir/redis" --appendonly yes --appendfsync always \
        --save "" --daemonize no >"$dir/redis.log" 2>&1 &
    pids+=($!)
    descriptions+=(--describe "redis=$("$program" --version | sed 's/ sha=.*//'); a single server with **no \
replication** and appendfsync always; clients use the redis crate")
    wait_until_ready redis --redis "127.0.0.1:$REDIS_PORT"
}

# retry SYSTEM COMMAND...: runs COMMAND until it succeeds, while the servers of SYSTEM start.
retry() {
    local try
    for try in $(seq 50); do
        "${@:2}" >"$dir/probe" 2>&1 && return
        sleep 0.2
    done
    cat "$dir/probe" >&2
    tail -n 5 "$dir/$1"*.log >&2 || true
    fail "$1 is not ready after $try attempts"
}

# wait_until_ready TARGET [FLAG...]: waits until a put to TARGET succeeds.
wait_until_ready() {
    retry "$1" "$FLOTILLA-lab" bench --target "$@" --disk "$dir" --clients 1 --keys 1 --warm-up 0 --duration 50ms
}

# measure SUBCOMMAND [FLAG...]: runs the benchmark of the current part, stops the servers, and publishes
# valid results.
measure() {
    local results=$PARENT/bench-$part.json
    "$FLOTILLA-lab" bench "$@" "${descriptions[@]}" --results "$results" >/dev/null
    stop_servers
    require_idle_host
    mv "$results" "$RESULTS/$part.json"
    "$FLOTILLA-lab" bench plot "$RESULTS/$part.json"
}

# add_etcd [OFFSET]: starts three members as cluster 1, and adds them to the caller's $targets.
add_etcd() {
    start_etcd 1 3 "$@"
    describe_etcd "the leader"
    targets+=,etcd
}

run_features() {
    local table=$PARENT/bench-features.txt flags=()
    [ -n "$PEERS" ] || flags=(--no-peer)
    "$FLOTILLA-lab" bench features "${BENCH_ROWS:-*}" --binary "$FLOTILLA" --dir "$dir" --base-port "$BASE" \
        --duration "${BENCH_ROW_TIME:-2s}" --rounds "$ROUNDS" "${flags[@]}" | tee "$table"
    echo "- $PROFILE profile" >>"$table"
    require_idle_host
    mv "$table" "$RESULTS/features.txt"
}

run_groups() {
    local counts=${BENCH_GROUPS:-1,8,32,128} idle=${BENCH_IDLE_SECONDS:-10} count index=0 clusters=()
    for count in ${counts//,/ }; do
        # The ballast is a file of a fixed size, which would hide what the groups cost.
        FLOTILLA_DISK_RESERVE_BYTES=1MiB start_cluster "$index" --shards 256 --groups "$count"
        clusters+=(--dir "$dir/flotilla-$index")
        index=$((index + 1))
    done
    describe_flotilla "3 nodes; default settings, except for a disk reserve of 1 MiB instead of up to 128 MiB"
    sleep "$idle"
    measure groups "${clusters[@]}" --idle "$idle" "${TIMING[@]}"
}

run_ycsb() {
    local targets=flotilla
    start_cluster 0 --groups 2
    describe_flotilla "$TWO_GROUPS"
    if has_peer etcd; then add_etcd; fi
    if has_peer redis; then
        start_redis
        targets+=,redis
    fi
    measure matrix --target "$targets" --etcd "$ETCD_ENDPOINTS" --redis "127.0.0.1:$REDIS_PORT" --disk "$dir" \
        "${TIMING[@]}" --ops ycsb-a,ycsb-b,ycsb-c,ycsb-d,ycsb-e,ycsb-f --clients 64 --keys "${BENCH_YCSB_KEYS:-1000000}"
}

run_large() {
    local memory=${BENCH_LARGE_MEMORY:-256MiB}
    FLOTILLA_MEMORY_LIMIT_BYTES=$memory start_cluster 0 --groups 2
    describe_flotilla "3 nodes; \`--memory-limit-bytes $memory\`, with 64 shards in 2 groups"
    measure large --dir "$dir/flotilla-0" --keys "${BENCH_LARGE_KEYS:-1000000}" --value-size 1KiB \
        --duration "${BENCH_LARGE_SECONDS:-600}" --warm-up "$WARM_UP"
}

# start_proxies ROUND_TRIP: starts a delaying proxy for each peer port of clusters 0 and 1.
start_proxies() {
    local port
    for port in $(seq $((BASE + 1)) $((BASE + 3))) $(seq $((ETCD_BASE + 1)) $((ETCD_BASE + 3))); do
        "$FLOTILLA-lab" bench delay --from $((port + PROXY_OFFSET)) --to $((port + PEER_OFFSET)) --round-trip "$1" &
        pids+=($!)
    done
}

# Starts two groups on nodes that advertise their proxies, which `flotilla up` cannot do.
start_distant_cluster() {
    local node controllers="" proxies=$((BASE + PROXY_OFFSET))
    for node in 1 2 3; do controllers+=${controllers:+,}$node=127.0.0.1:$((proxies + node)); done
    for node in 1 2 3; do
        "$FLOTILLA" node --node "$node" --cluster "$(printf %032x $$)" --dir "$dir/node-$node" \
            --listen "127.0.0.1:$((BASE + node))" --peer-advertise "127.0.0.1:$((proxies + node))" \
            --redis "127.0.0.1:$((BASE + 200 + node))" --controllers "$controllers" \
            >"$dir/flotilla-$node.log" 2>&1 &
        pids+=($!)
    done
    FLOTILLA_ENDPOINTS=$(endpoints 0 3)
    export FLOTILLA_ENDPOINTS
    retry flotilla "$FLOTILLA" init --if-needed --join 1=1,2,3 --join 2=2,3,1
    wait_until_ready flotilla
    for node in 1 2; do retry flotilla "$FLOTILLA" ctl transfer-leader "$node" "$node"; done
}

run_distance() {
    local round_trips=${BENCH_ROUND_TRIPS:-2ms,20ms} round_trip targets
    for round_trip in ${round_trips//,/ }; do
        descriptions=() targets=flotilla
        start_proxies "$round_trip"
        start_distant_cluster
        describe_flotilla "$TWO_GROUPS; a proxy adds $round_trip to round trips between nodes, also for etcd"
        if has_peer etcd; then add_etcd "$PROXY_OFFSET"; fi
        part=distance-$round_trip measure matrix --target "$targets" --etcd "$ETCD_ENDPOINTS" --disk "$dir" \
            "${TIMING[@]}" --ops "${BENCH_OPS:-put,get}" --clients "${BENCH_CLIENTS:-16,64}"
    done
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

# on INDEX ARGUMENT...: runs flotilla against a cluster, with JSON output.
on() { "$FLOTILLA" --json --endpoints "$(endpoints "$1" 3)" "${@:2}"; }

# await FILTER ARGUMENT...: repeats a command on cluster 0 until jq's FILTER yields a value, and prints that.
await() {
    local deadline=$((SECONDS + 1800))
    until on 0 "${@:2}" >"$dir/reply" && jq "$1 // empty" "$dir/reply" | grep .; do
        ((SECONDS < deadline)) || fail "no $1 after 30 minutes: $(cat "$dir/reply")"
        sleep 1
    done
}

# start_load INDEX [FLAG...]: starts 64 clients, which report to $dir/load. Their process is the last of $pids.
start_load() {
    "$FLOTILLA-lab" bench --json --endpoints "$(endpoints "$1" 3)" --disk "$dir" --clients 64 "${@:2}" >"$dir/load" &
    pids+=($!)
}

finish_load() {
    wait "${pids[-1]}"
    unset 'pids[-1]'
}

stop_load() {
    kill "${pids[-1]}"
    finish_load || true
}

# start_continuous_backup NAME: returns when cluster 0 has a restorable point.
start_continuous_backup() {
    on 0 backup schedule "$FLOTILLA_BACKUP_DIRS/$1" --continuous --every 365d >/dev/null
    await .continuous.restorable backup schedule >/dev/null
}

scrape() { curl -fsS --noproxy '*' "http://127.0.0.1:[$((BASE + 101))-$((BASE + 103))]/metrics"; }

await_compactions() {
    local deadline=$((SECONDS + 1800))
    while true; do
        scrape >"$dir/reply"
        grep -q '^flotilla_rocksdb_pending_compaction_bytes.* [1-9]' "$dir/reply" || return 0
        ((SECONDS < deadline)) || fail "compactions are still pending after 30 minutes"
        sleep 1
    done
}

# Waits for the load, and meanwhile appends the age of cluster 0's last point to $dir/ages.
sample_point_ages() {
    while kill -0 "${pids[-1]}" 2>/dev/null; do
        on 0 backup schedule >>"$dir/ages"
        sleep 0.5
    done
    finish_load
}

print_point_ages() {
    jq -rs '"  age of the last point: at most \(map(.continuous.age_ms) | max) ms"' "$dir/ages"
    rm "$dir/ages"
}

# compare_continuous TITLE [FLAG...]: takes turns on cluster 0, which has a continuous backup, and on cluster 1.
compare_continuous() {
    local round index
    rm -f "$dir"/runs-* "$dir"/metrics-*
    for round in $(seq "$ROUNDS"); do
        for index in $((round % 2)) $((1 - round % 2)); do
            ((index)) || scrape >>"$dir/metrics-before"
            # The warm-up lasts from one point to the next, so that every measured point has a full increment.
            start_load "$index" --warm-up 5s --duration "$RUN_SECONDS" "${@:2}"
            sample_point_ages
            ((index)) || scrape >>"$dir/metrics-after"
            cat "$dir/load" >>"$dir/runs-$index"
        done
    done
    paste <(jq .ops_per_s "$dir/runs-0") <(jq .ops_per_s "$dir/runs-1") |
        print_ratio "$1 with and without continuous backup"
    jq -rn --slurpfile on "$dir/runs-0" --slurpfile off "$dir/runs-1" '[$on, $off]
        | map("\(map(.max_us) | max / 1000 | round) ms (\(map(.errors) | add) errors)")
        | "  maximum latency: " + join(" and ")'
    awk '/^flotilla_cut_attempts_total/ { cuts += sign * $2; if (/"valid"/) valid += sign * $2 }
        /^flotilla_write_hold_seconds_total/ { seconds += sign * $2 }
        /^flotilla_write_holds_total/ { pauses += sign * $2 }
        END { printf "  valid cuts: %d of %d attempts; %d write pauses of %.1f ms on average\n",
            valid, cuts, pauses, pauses ? 1000 * seconds / pauses : 0 }' \
        sign=-1 "$dir/metrics-before" sign=1 "$dir/metrics-after"
    print_point_ages
}

# measure_pauses TITLE [FLAG...]: prints the time from before the first freeze until after the last thaw.
measure_pauses() {
    local pauses=""
    start_load 0 --duration 1h "${@:2}"
    for _ in $(seq "$ROUNDS"); do
        sleep 2
        on 0 backup start "$(mktemp -u "$FLOTILLA_BACKUP_DIRS/XXXXXX")" >/dev/null
        pauses+=" $(await '.error.code // .freeze.read_only_ms' migration status)"
        on 0 backup cancel >/dev/null
        await '(.cleanup_pending | length == 0)' migration status >/dev/null
    done
    stop_load
    echo "write pause of a backup $1, in ms:$pauses"
}

# peak_memory INDEX: prints the highest resident memory that any node of a cluster has had.
peak_memory() {
    awk '{ print "/proc/" $1 "/status" }' "$dir/flotilla-$1"/node-*/pid | xargs cat |
        awk '/^VmHWM/ && $2 > peak { peak = $2 } END { printf "%.0f MiB", peak / 1024 }'
}

run_backup() {
    local megabytes=${BENCH_BACKUP_MB:-2000} rate=${BENCH_BACKUP_RATE:-1000}
    local -x FLOTILLA_BACKUP_DIRS FLOTILLA_MEMORY_LIMIT_BYTES=${BENCH_BACKUP_MEMORY:-512MiB}
    hash jq curl || fail "the part backup needs jq and curl: install them"
    FLOTILLA_BACKUP_DIRS=$(realpath "$dir/backups")
    mkdir "$FLOTILLA_BACKUP_DIRS"
    start_cluster 0 --groups 2
    start_cluster 1 --groups 2
    start_continuous_backup small
    compare_continuous puts
    compare_continuous "transactions on 16 keys" --op txn --keys 16
    on 0 backup schedule --remove >/dev/null
    "$FLOTILLA" down --dir "$dir/flotilla-1" >/dev/null
    measure_pauses "of 3 MB at $rate puts/s" --rate "$rate"

    # A run of gets first writes all its keys.
    start_load 0 --op get --prefix data: --keys $((megabytes * 250)) --value-size 4000 --warm-up 0 --duration 1
    finish_load
    measure_pauses "of $megabytes MB at full load, while the new data is being compacted"
    await_compactions
    measure_pauses "of $megabytes MB at $rate puts/s" --rate "$rate"
    measure_pauses "of $megabytes MB at full load"

    start_continuous_backup large
    start_cluster 2 --shards 256 --groups 2
    on 2 restore --follow "$FLOTILLA_BACKUP_DIRS/large" >/dev/null
    start_load 0 --duration "$RUN_SECONDS"
    sample_point_ages
    jq -r '"puts with all data and a standby: \(.ops_per_s | round)/s"' "$dir/load"
    print_point_ages
    start_load 0 --warm-up 2s --duration 30s --rate "$rate"
    sleep 5
    on 0 migration cutover --to "$(endpoints 2 3)" |
        jq -rs '"write outage of a cutover from 64 to 256 shards: \(last.unavailable_ms) ms"'
    kill -0 "${pids[-1]}" || fail "the load has ended before the cutover: lower BENCH_BACKUP_RATE"
    finish_load
    jq -r '"  longest call of a client that follows it: \(.max_us / 1000 | round) ms (\(.errors) errors)"' "$dir/load"
    echo "peak memory of a node: $(peak_memory 0) in the source and $(peak_memory 2) in the standby," \
        "with a limit of $FLOTILLA_MEMORY_LIMIT_BYTES"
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

run_scaling() {
    local counts=${BENCH_NODES:-3,6,9} count index=0 clusters=() pid
    for count in ${counts//,/ }; do
        # 3, 6 and 9 divide this number of shards, so all groups get the same load.
        start_cluster "$index" --nodes "$count" --groups-per-node 1 --shards 72
        clusters+=(--cluster "flotilla=$(endpoints "$index" "$count")")
        if has_peer etcd; then
            start_etcd $((index + 1)) "$count"
            clusters+=(--cluster "etcd=$(endpoints $((index + 1)) "$count")")
        fi
        index=$((index + 2))
    done
    for pid in "${pids[@]}" $(awk 1 "$dir"/flotilla-*/node-*/pid); do limit_cpu "$pid"; done
    describe_flotilla "72 shards; one group and ${BENCH_NODE_MILLICORES:-125} millicores per node; \
the callers share 4 Rust clients"
    if has_peer etcd; then
        describe_etcd "each member once; a member has the same CPU limit, and a copy of all data"
    fi
    # The controller spreads the leaders of a new cluster after 10 seconds.
    sleep $((2 * RUN_SECONDS))
    measure scaling "${clusters[@]}" --disk "$dir" "${TIMING[@]}"
}

run_balancing() {
    local seconds=${BENCH_HOT_SECONDS:-480} pid
    start_cluster 0 --nodes 6 --groups-per-node 1
    for pid in $(awk 1 "$dir"/flotilla-0/node-*/pid); do limit_cpu "$pid"; done
    describe_flotilla "6 nodes with ${BENCH_NODE_MILLICORES:-125} millicores each; default settings, with 64 shards \
in 6 groups; 90% gets and 10% puts"
    measure balancing --endpoints "$(endpoints 0 6)" --disk "$dir" --reads 90 --duration "$seconds" \
        --even $(((seconds + 7) / 8)) --warm-up $((seconds / 16))
}

for part in ${PARTS//,/ }; do
    descriptions=() started=$SECONDS
    require_idle_host
    "run_$part"
    stop_servers
    log "$part took $((SECONDS - started)) s"
done
