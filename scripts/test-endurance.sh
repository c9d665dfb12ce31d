#!/usr/bin/env bash
# Runs chaos with every API and with backups to a local SeaweedFS. The default is an hour of all faults.
#
#   scripts/test-endurance.sh FLOTILLA_LAB [CHAOS_FLAGS...]
#
# It needs root, `make deps`, and up to 20 GB in TMPDIR. SeaweedFS listens above BASE_PORT (9300) and 10,000
# higher.

set -euo pipefail

readonly LAB=${1:?usage: scripts/test-endurance.sh FLOTILLA_LAB [CHAOS_FLAGS...]} BASE_PORT=${BASE_PORT:-9300}
shift
(($#)) || set -- --seconds 1h
WEED=$("$(dirname "$0")/tool.sh" weed)
DIR=$(mktemp -d)
readonly WEED DIR BUCKET="http://127.0.0.1:$((BASE_PORT + 13))/buckets/dumps/"
export AWS_ENDPOINT_URL="http://127.0.0.1:$((BASE_PORT + 14))"
export AWS_ACCESS_KEY_ID=test AWS_SECRET_ACCESS_KEY=test
keep=0
trap 'jobs -p | xargs -r kill -9 || true; wait 2>/dev/null; ((keep)) || rm -r "$DIR"' EXIT

"$WEED" -logtostderr server -filer -s3 -ip=127.0.0.1 -ip.bind=127.0.0.1 -dir="$DIR" \
    -master.port=$((BASE_PORT + 11)) -volume.port=$((BASE_PORT + 12)) -filer.port=$((BASE_PORT + 13)) \
    -s3.port=$((BASE_PORT + 14)) -s3.port.iceberg=0 -s3.port.lance=0 -master.peers=none \
    -master.telemetry=false -master.volumeSizeLimitMB=512 -volume.max=100 >"$DIR/log" 2>&1 &

request() {
    curl --silent --noproxy '*' --output /dev/null --retry 60 --retry-delay 1 --retry-all-errors "$@" ||
        { tail "$DIR/log" >&2; exit 1; }
}

request -X POST "$BUCKET"
request --fail -X PUT --data-binary ready "${BUCKET}ready"
request "$AWS_ENDPOINT_URL"
"$LAB" chaos --redis --etcd --migrations dumps --require-all-faults "$@" ||
    { keep=1; echo "the object store's log and data are in $DIR" >&2; exit 1; }
