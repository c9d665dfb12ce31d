#!/usr/bin/env bash
# The scenarios of host.rs. Usage, in new mount, network and PID namespaces:
# host.sh NAME FLOTILLA DIR PYTHON REDIS_CLI
set -euo pipefail
scenario=$1 python=$4 redis_cli=$5
cd "$3"
# Another user may not be able to reach the build directory.
touch flotilla
mount --bind "$2" flotilla
chmod 755 .
ip link set lo up
trap 'tail -n 20 ./*.log >&2' ERR
set -E

pids=()
wrapper=()
node_command=(./flotilla node --cluster 0123456789abcdef0123456789abcdef --memory-limit-bytes 256MiB --insecure)

# Starts node $1 on the host name $2. The other arguments are flags.
start() {
    "${wrapper[@]}" "${node_command[@]}" --node "$1" --dir "node$1" --listen "0.0.0.0:710$1" \
        --advertise "$2:710$1" "${@:3}" >> "$1.log" 2>&1 &
    pids[$1]=$!
}

stop() {
    kill -s "$1" "${pids[$2]}"
    wait "${pids[$2]}" || true
}

# Runs the other arguments until their output matches the pattern $1, for at most a minute.
expect() {
    local deadline=$((SECONDS + 60))
    until { "${@:2}" || true; } > output.log 2>&1 && grep -q -- "$1" output.log; do
        ((SECONDS < deadline))
        sleep 0.2
    done
}

dns() {
    # The first name server is silent. The second answers every query for an IPv4 address with 127.0.0.1.
    "$python" -c '
import socket
silent, server = socket.socket(type=socket.SOCK_DGRAM), socket.socket(type=socket.SOCK_DGRAM)
silent.bind(("127.0.0.2", 53))
server.bind(("127.0.0.3", 53))
while True:
    query, client = server.recvfrom(512)
    answer = bytes.fromhex("c00c000100010000000000047f000001") if query[-3] == 1 else b""
    server.sendto(query[:2] + bytes([0x81, 0x80, 0, 1, 0, bool(answer), 0, 0, 0, 0]) + query[12:] + answer, client)
' &
    echo 'nameserver 127.0.0.3' > resolv.conf
    mount --bind resolv.conf /etc/resolv.conf
    expect 127.0.0.1 getent hosts db1.test
    local controllers=1=db1.test:7401,2=db2.test:7402,3=db3.test:7403
    for node in 1 2 3; do start "$node" "db$node.test" --controllers "$controllers"; done
    ./flotilla --endpoints db1.test:7101 --timeout 60s init --shards 4 --join 1=1,2,3
    ./flotilla --endpoints db1.test:7101 --timeout 60s put key value

    printf 'nameserver 127.0.0.2\nnameserver 127.0.0.3\noptions timeout:5\n' > resolv.conf
    ./flotilla --endpoints db1.test:7101,db2.test:7102,db3.test:7103 --timeout 60s status > status.log || true
    grep -q '4 of 4 served' status.log
    for command in status 'get key'; do
        # shellcheck disable=SC2086
        expect 'DNS lookup of db1.test has had no answer' ./flotilla --endpoints db1.test:7101 --timeout 1s $command
    done

    # Nodes 1 and 3 get no answers any more. They must lead without node 2, and then connect to it again.
    # Node 2 and the commands have the names in their /etc/hosts.
    printf 'nameserver 127.0.0.2\noptions timeout:30 attempts:5\n' > resolv.conf
    printf '127.0.0.1 db1.test db2.test db3.test\n' > hosts
    # shellcheck disable=SC2016
    wrapper=(unshare --mount sh -c 'mount --bind hosts /etc/hosts && exec "$@"' sh)
    stop KILL 2
    "${wrapper[@]}" ./flotilla --endpoints db1.test:7101 --timeout 60s put key other
    start 2 db2.test --controllers "$controllers"
    expect '^healthy' "${wrapper[@]}" ./flotilla --endpoints db2.test:7102 status
    stop TERM 3
}

setup() {
    local flags=(--controllers "1=127.0.0.1:7401" --backup-dirs "$PWD/backups")
    local status=(./flotilla --endpoints 127.0.0.1:7101 status)
    install -d -o 65534 node1 node2
    mkdir backups credentials
    wrapper=(setpriv --reuid 65534 --regid 65534 --clear-groups)
    start 1 127.0.0.1 "${flags[@]}"
    ./flotilla --endpoints 127.0.0.1:7101 --timeout 60s init --shards 1 --join 1=1
    stop TERM 1

    # This is what a run as root leaves behind, and what the node would start with.
    local table
    table=$(find node1/data -name '*.sst' -print -quit)
    chown 0 "$table"
    chmod 644 "$table"
    start 1 127.0.0.1 "${flags[@]}"
    expect 'user 65534 may not write to .*sst.*chown -R 65534' cat 1.log
    chown -R 65534 node1

    install -m 600 /dev/null credentials/s3
    start 1 127.0.0.1 "${flags[@]}" --backup-credentials-dir "$PWD/credentials"
    start 2 127.0.0.1 "${flags[@]}" --election-max 2s
    expect 'differ in --election-max: node 2 has 2s; node 1 has 650ms' "${status[@]}"
    expect 'on nodes 1, 2: cannot write to .*backups of --backup-dirs' "${status[@]}"
    expect 'on node 1: .*credentials/s3' "${status[@]}"
}

# Runs the other arguments with the uid $1, which needs no account.
as() {
    setpriv --reuid "$1" --regid "$1" --clear-groups "${@:2}"
}

# Runs redis-cli with the uid $1. The capability lets it reach the directory of the tools.
redis_as() {
    as "$1" --inh-caps +dac_read_search --ambient-caps +dac_read_search "$redis_cli" -p 7301 "${@:2}"
}

# Runs the other arguments once, and checks their exit code $1 and the pattern $2 of their output.
check() {
    local code=0
    "${@:3}" > output.log 2>&1 || code=$?
    [[ $code == "$1" ]]
    grep -q -- "$2" output.log
}

accounts() {
    local owner=60001 other=60002 url=http://127.0.0.1:7201 uid path port
    local denied="serves only its owner (uid $owner) and root, not uid $other"
    local up=(./flotilla up --detach --dir home/cluster) down=(./flotilla down --dir home/cluster)
    local curl=(curl --silent --noproxy '*' --write-out ' %{http_code}')
    export FLOTILLA_TIMEOUT=60s
    install -d -o "$owner" home
    install -d -o "$other" other
    as "$owner" "${up[@]}" --nodes 2 --groups 1 --shards 1 > up.log
    as "$owner" ./flotilla put key secret
    for uid in "$owner" 0; do
        check 0 secret as "$uid" ./flotilla get key
        check 0 secret redis_as "$uid" get key
        check 0 'secret 200' as "$uid" "${curl[@]}" "$url/v1/kv/key"
        check 0 'secret 200' as "$uid" "${curl[@]}" --interface lo "$url/v1/kv/key"
        check 0 'secret 200' as "$uid" "${curl[@]}" 'http://[::ffff:127.0.0.1]:7201/v1/kv/key'
    done

    for port in 7101 7102 7401 7402; do
        check 5 "$denied" as "$other" ./flotilla --endpoints "127.0.0.1:$port" get key
    done
    check 5 "$denied" as "$other" ./flotilla status
    check 5 "$denied" as "$other" ./flotilla backup start "$PWD/home/backup"
    for path in / /metrics /v1/kv/key; do
        check 0 "$denied.* 403" as "$other" "${curl[@]}" "$url$path"
    done
    check 1 "DENIED.*$denied" redis_as "$other" -e flushall
    check 2 'Permission denied' as "$other" ls home/cluster
    check 1 "in use by another account's cluster" as "$other" ./flotilla up --detach --dir other/cluster
    check 0 secret as "$owner" ./flotilla get key

    # The owner shares the cluster, and `up` does not pass off the running nodes as private.
    as "$owner" "${down[@]}"
    as "$owner" "${up[@]}" --insecure > up.log
    check 0 secret as "$other" ./flotilla get key
    check 0 'every account of this host can use nodes 1' as "$owner" "${up[@]}"
    as "$owner" "${down[@]}"

    # An earlier release has left the directory readable. A node is first started by hand, and then by `up`.
    chmod -R go+rX home/cluster
    local cluster
    cluster=$(sed -n 's/^cluster = "\(.*\)"/\1/p' home/cluster/cluster.toml)
    setpriv --reuid "$owner" --regid "$owner" --clear-groups ./flotilla node --node 1 --cluster "$cluster" \
        --dir home/cluster/node-1/data --listen 127.0.0.1:7101 --http '[::1]:7201' \
        --controllers 1=127.0.0.1:7401,2=127.0.0.1:7402 > 1.log 2>&1 &
    pids[1]=$!
    expect ' 200' as "$owner" "${curl[@]}" 'http://[::1]:7201/healthz'
    check 0 "$denied.* 403" as "$other" "${curl[@]}" 'http://[::1]:7201/healthz'
    stop TERM 1
    as "$owner" "${up[@]}" > up.log
    check 5 "$denied" as "$other" ./flotilla get key
    check 1 'Permission denied' as "$other" cat home/cluster/node-1/log

    # A node of no cluster directory is private too.
    setpriv --reuid "$owner" --regid "$owner" --clear-groups ./flotilla node --node 1 --cluster "$cluster" \
        --dir home/alone --listen 127.0.0.1:8101 --http 127.0.0.1:8201 --controllers 1=127.0.0.1:8401 \
        > 1.log 2>&1 &
    pids[1]=$!
    expect ' 200' as "$owner" "${curl[@]}" http://127.0.0.1:8201/healthz
    check 0 "$denied.* 403" as "$other" "${curl[@]}" http://127.0.0.1:8201/healthz
    stop TERM 1

    # A user namespace without a map shows all accounts as one.
    check 2 'cannot keep other accounts out.*--insecure' unshare --user ./flotilla up --detach --dir sandboxed
    [[ ! -e sandboxed ]]
}

"$scenario"
