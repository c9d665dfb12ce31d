#!/usr/bin/env bash
# Uses Flotilla with curl. Start a cluster with `make up`, then run this script, optionally with the URL of
# any node's HTTP port.

set -euo pipefail

readonly API=${1:-http${FLOTILLA_CA_CERT:+s}://127.0.0.1:7201}/v1

call() {
    if [ -z "${FLOTILLA_CA_CERT-}" ]; then
        curl --silent --show-error "$@"
    elif [ -z "${FLOTILLA_TOKEN-}" ]; then
        curl --silent --show-error --cacert "$FLOTILLA_CA_CERT" \
            --cert "${FLOTILLA_CERT:?set it and FLOTILLA_KEY, or set FLOTILLA_TOKEN}" --key "$FLOTILLA_KEY" "$@"
    else
        # The token is passed in a file, because other users can see a command line.
        curl --silent --show-error --cacert "$FLOTILLA_CA_CERT" \
            --header @<(echo "Authorization: Bearer $FLOTILLA_TOKEN") "$@"
    fi
}

call --fail -X PUT "$API/kv/shell/greeting" --data-binary hello
greeting=$(call --fail "$API/kv/shell/greeting")
echo "greeting: $greeting"

# Two writers have read the same version. Only the first may replace it.
etag=$(call --fail --head "$API/kv/shell/greeting" | tr -d '\r' | sed -n 's/^etag: //p')
for value in 'hello, world' 'hello, moon'; do
    status=$(call -X PUT "$API/kv/shell/greeting" --header "If-Match: $etag" --data-binary "$value" \
        --output /dev/null --write-out '%{http_code}')
    case $status in
        204) echo "$value: written" ;;
        412) echo "$value: conflict" ;;
        *) echo "unexpected status $status" >&2 && exit 1 ;;
    esac
done

# With an idempotency key a write is safe to repeat. This one is sent twice and counts once.
call --fail -X PUT "$API/kv/shell/visits" --data-binary 0
id=$(od -An -N16 -tx1 /dev/urandom | tr -d ' ')
for _ in 1 2; do
    call --fail --retry 5 -X POST "$API/increment/shell/visits" --header "Idempotency-Key: $id" >/dev/null
done
visits=$(call --fail "$API/kv/shell/visits")
echo "visits: $visits"

call --fail -X PUT "$API/kv/shell/session?ttl=30m" --data-binary ada

call --fail "$API/kv?prefix=shell/"
echo

# A watch is established once its first message has arrived. It then reports every later write.
call --fail -X PUT "$API/kv/shell/account/ada" --data-binary 100
exec 3< <(call --fail --no-buffer "$API/watch?key=shell/account/ada" 2>/dev/null)
read -r -u 3 _ || { echo "the watch was refused" >&2 && exit 1; }

# A transaction changes keys of any shards atomically, if its comparisons hold.
call --fail "$API/txn" --data '{
    "compares": [{"key": "shell/account/ada", "value": "100"}],
    "then": [
        {"op": "increment", "key": "shell/account/ada", "delta": -30},
        {"op": "increment", "key": "shell/account/bob", "delta": 30}
    ]
}'
echo
sed -n '/^data: {"key"/ { s/^data/changed/p; q; }' <&3
