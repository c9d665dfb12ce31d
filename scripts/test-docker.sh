#!/usr/bin/env bash
# Runs an image as wiki/Deploy.md describes: alone, and with Docker Compose. `make test-docker` runs it.
#
#   scripts/test-docker.sh IMAGE
#
# The compose file publishes the ports of `make up`, which must be free.

set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
export IMAGE=$1 COMPOSE_FILE=deploy/docker/compose.yaml COMPOSE_PROJECT_NAME=flotilla-test-$$
NAME=$COMPOSE_PROJECT_NAME
WORK=$(mktemp -d)

clean_up() {
    docker rm --force "$NAME" || true
    docker volume rm --force "$NAME"
    docker compose down --volumes --timeout 1
    rm -r "$WORK"
}
trap 'clean_up >/dev/null 2>&1' EXIT

fail() { echo "FAILED: $*" >&2 && exit 1; }

# expect OUTPUT COMMAND...
expect() {
    local output
    output=$("${@:2}") && [ "$output" = "$1" ] || fail "${*:2} printed '$output' instead of '$1'"
}

# start FLAG...: replaces the container, and keeps its volume.
start() {
    if docker stop "$NAME" >/dev/null 2>&1; then
        expect 0 docker inspect --format '{{.State.ExitCode}}' "$NAME"
        docker rm "$NAME" >/dev/null
    fi
    docker run --detach --name "$NAME" --volume "$NAME:/var/lib/flotilla" --publish 127.0.0.1:7201:7201 \
        --publish 127.0.0.1:7501:7501 "$@" "$IMAGE" >/dev/null
    docker exec "$NAME" flotilla put started yes
    for _ in {1..60}; do
        [ "$(docker inspect --format '{{.State.Health.Status}}' "$NAME")" != healthy ] || return 0
        sleep 1
    done
    fail "the container is not healthy: $(docker logs "$NAME" 2>&1)"
}

get() { curl --silent --show-error --noproxy '*' "$@"; }

# etcd PORT METHOD: calls the etcd API with the key "a", and prints the revision.
etcd() { get --data '{"key": "YQ=="}' "http://localhost:$1/v3/kv/$2" | sed -E 's/.*"header":[^}]*"revision":"([0-9]+)".*/\1/'; }

echo "=== one secure node"
start
expect 10001 docker exec "$NAME" id -u
docker exec "$NAME" flotilla put greeting hello
docker exec "$NAME" flotilla status
docker cp "$NAME:/var/lib/flotilla/single/client" "$WORK"
tls=(--cacert "$WORK/client/ca.crt" https://localhost:7201/v1/kv/greeting)
expect 401 get "${tls[@]}" --output /dev/null --write-out '%{http_code}'
start
expect hello get "${tls[@]}" --cert "$WORK/client/client-root.crt" --key "$WORK/client/client-root.key"

echo "=== the same volume without TLS"
start --env FLOTILLA_INSECURE=true
expect hello get http://localhost:7201/v1/kv/greeting
expect hello docker exec "$NAME" flotilla get greeting
expect 2 etcd 7501 put
docker rm --force "$NAME" >/dev/null

echo "=== flotilla up"
docker run --rm "$IMAGE" up --detach >/dev/null

echo "=== Docker Compose"
docker compose up --wait
docker compose exec -T node1 flotilla put --timeout 2s greeting hello
expect 2 etcd 7501 put
docker compose down
docker compose up --wait
expect 2 etcd 7503 range
expect hello get http://localhost:7203/v1/kv/greeting
echo "test-docker: all passed"
