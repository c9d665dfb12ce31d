#!/usr/bin/env bash
# Runs before each node, and writes what differs between the pods into /etc/flotilla/pod.

set -euo pipefail
cd /etc/flotilla/pod

: >settings.toml
if [ -n "$ZONE_LABEL" ]; then
    host=$KUBERNETES_SERVICE_HOST
    [[ $host != *:* ]] || host=[$host]
    zone=$(curl --silent --show-error --fail --retry 10 --retry-connrefused --max-time 10 --noproxy '*' \
        --cacert ../kubernetes/ca.crt --header @<(echo "Authorization: Bearer $(<../kubernetes/token)") \
        "https://$host:$KUBERNETES_SERVICE_PORT/api/v1/nodes/$HOST_NAME" |
        jq --arg name "$ZONE_LABEL" '.metadata.labels[$name] // ""') || {
        echo "cannot read the zone of $HOST_NAME from Kubernetes; to run without zones, set zoneLabel to \"\"" >&2
        exit 1
    }
    echo "zone = $zone" >settings.toml
fi

if [ -d ../certificates ]; then
    # The key is mounted when the node's container starts, and must exist by then.
    until [ -e "../certificates/node-$POD_INDEX.crt" ]; do
        echo "waiting for the certificate of node $POD_INDEX; see the value tls of the chart"
        sleep 5
    done
    ln -sf ../certificates/ca.crt "../certificates/node-$POD_INDEX.crt" .
    ln -sf ../node.key "node-$POD_INDEX.key"
fi
