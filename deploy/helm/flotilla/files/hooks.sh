#!/usr/bin/env bash
# The chart's hooks and its renewal of certificates. The argument is one of these:
#
#   prepare  runs before Helm changes anything: issues certificates, and drains the nodes that are about to go
#   finish   runs afterwards: restarts outdated pods one at a time, and returns drained nodes to service
#   renew    runs daily: renews certificates
#
# Each may be interrupted and repeated. `flotilla.hookPod` in _helpers.tpl sets the variables in capitals.

set -euo pipefail
shopt -s inherit_errexit nullglob
umask 077
cd /tmp

ACCOUNT=/var/run/secrets/kubernetes.io/serviceaccount
CORE=api/v1/namespaces/$NAMESPACE
STATEFUL_SETS=apis/apps/v1/namespaces/$NAMESPACE/statefulsets
# Marks the claim of a drained node, which a later installation may leave unused.
DRAINED=flotilla/drained
# A replica that lacks more entries does not count toward a quorum.
LAG_MAX=1000

fail() { echo "error: $*" >&2 && exit 1; }

# request METHOD PATH [BODY]: calls Kubernetes, writes the response to a file, and prints the status.
request() {
    local host=$KUBERNETES_SERVICE_HOST type=json
    [[ $host != *:* ]] || host=[$host]
    [ "$1" != PATCH ] || type=merge-patch+json
    curl --silent --show-error --max-time 20 --noproxy '*' --cacert $ACCOUNT/ca.crt --request "$1" \
        --header @<(echo "Authorization: Bearer $(<$ACCOUNT/token)") --header "Content-Type: application/$type" \
        ${3+--data-binary @-} --output response --write-out '%{http_code}' \
        "https://$host:$KUBERNETES_SERVICE_PORT/$2" <<<"${3-}" || true
}

# api METHOD PATH [BODY]: prints the response, or nothing if the object does not exist.
api() {
    local status
    for _ in 1 2 3 4 5; do
        status=$(request "$@")
        case $status in
            2??) cat response && return ;;
            404) return ;;
            000 | 429 | 5??) sleep 2 ;;
            *) break ;;
        esac
    done
    fail "Kubernetes answered $1 $2 with status $status: $(jq -r .message response)"
}

# read_secret NAME: copies the secret into the directory NAME, which stays empty if it does not exist.
read_secret() {
    local file data
    mkdir -p "$1"
    api GET "$CORE/secrets/$1" >"$1.json"
    jq -r '.data // {} | to_entries[] | "\(.key) \(.value)"' "$1.json" |
        while read -r file data; do base64 -d <<<"$data" >"$1/$file"; done
}

# write_secret NAME: stores the directory NAME. This fails if another job has changed the secret since it was read.
write_secret() {
    local file data
    data=$(for file in "$1"/*; do echo "{\"${file##*/}\": \"$(base64 -w 0 "$file")\"}"; done | jq -s add)
    if [ -s "$1.json" ]; then
        api PUT "$CORE/secrets/$1" "$(jq -s '.[0] + {data: .[1]}' "$1.json" - <<<"$data")" >/dev/null
    else
        api POST "$CORE/secrets" "$(jq "{metadata: {name: \"$1\", labels: $LABELS}, data: .}" <<<"$data")" >/dev/null
    fi
}

# issue SECRET node N HOSTS | issue SECRET client NAME: writes a certificate into the directory SECRET, unless one with
# these hosts is there and has a third of its lifetime left. It keeps the key, which a running pod cannot reload.
issue() {
    local path=$1/$2-$3 new=new/$2-$3
    [ ! -e "$path.crt" ] || openssl verify -no_check_time -partial_chain -CAfile "$NAME-ca/ca.crt" "$path.crt" >/dev/null ||
        fail "no CA in the secret $NAME-ca has signed $2-$3.crt in the secret $1; add that CA to ca.crt. To start" \
            "over with a new CA, uninstall the release and delete the secret $1."
    cmp -s {"$NAME-ca","$1"}/ca.crt || { cp "$NAME-ca/ca.crt" "$1" && touch "$1.changed"; }
    if [ -e "$path.crt" ] && openssl x509 -in "$path.crt" -noout -checkend $((LIFETIME_DAYS * 86400 / 3)) >/dev/null &&
        flotilla cert list --certs-dir "$1" --json | jq -e --arg file "$2-$3.crt" --arg hosts "${4-}" \
            '.certificates[] | select(.file == $file) | ($hosts | split(",")) - .hosts == []' >/dev/null; then
        return
    fi
    install -D -t new "$NAME-ca"/ca.{crt,key}
    flotilla cert "create-$2" "$3" ${4+--hosts "$4"} --certs-dir new --lifetime "${LIFETIME_DAYS}d" >/dev/null
    if [ -e "$path.key" ]; then
        # Self-signing puts the old key into the new certificate, which the CA then signs again.
        printf '%s\n' subjectKeyIdentifier=hash authorityKeyIdentifier=keyid:always >key-ids
        openssl x509 -in "$new.crt" -key "$path.key" -preserve_dates -extfile key-ids |
            openssl x509 -out "$path.crt" -CA new/ca.crt -CAkey new/ca.key -preserve_dates -extfile key-ids \
                -set_serial "0x$(openssl x509 -in "$new.crt" -noout -serial | cut -d = -f 2)"
    else
        cp "$new".{crt,key} "$1"
    fi
    touch "$1.changed"
    echo "issued the certificate of $2 $3"
}

issue_certificates() {
    local node user secret
    read_secret "$NAME-ca"
    read_secret "$NAME-nodes"
    if [ ! -s "$NAME-ca.json" ]; then
        # Chart 0.1.0 had its user create this secret. Another CA would split the cluster.
        if [ -s "$NAME-nodes.json" ]; then
            echo "the certificates are not renewed, unless you put the CA's ca.crt and ca.key into the secret $NAME-ca"
            return
        fi
        flotilla cert create-ca --certs-dir "$NAME-ca" >/dev/null
        write_secret "$NAME-ca"
    fi
    for node in $(seq "$REPLICAS"); do
        issue "$NAME-nodes" node "$node" "$NAME-$node.$DOMAIN,$HOSTS"
    done
    for user in $USERS; do
        read_secret "$NAME-$user"
        issue "$NAME-$user" client "$user"
    done
    for secret in *.changed; do write_secret "${secret%.changed}"; done
}

check_certificates() {
    local node
    read_secret "$NODE_SECRET"
    for node in $(seq "$REPLICAS"); do
        [ -e "$NODE_SECRET/node-$node.crt" ] && [ -e "$NODE_SECRET/node-$node.key" ] ||
            fail "the secret $NODE_SECRET lacks node-$node.crt or node-$node.key, for the host $NAME-$node.$DOMAIN;" \
                "add them, or put the CA's ca.crt and ca.key into the secret $NAME-ca and leave tls.nodeSecret empty"
    done
    log_in
}

log_in() {
    [ "$TLS" != off ] || return 0
    read_secret "$ROOT_SECRET"
    export FLOTILLA_CA_CERT=$ROOT_SECRET/ca.crt
    export FLOTILLA_CERT=$ROOT_SECRET/$ROOT_FILE.crt FLOTILLA_KEY=$ROOT_SECRET/$ROOT_FILE.key
    [ -e "$FLOTILLA_CA_CERT" ] && [ -e "$FLOTILLA_CERT" ] && [ -e "$FLOTILLA_KEY" ] ||
        fail "the chart's hooks need the secret $ROOT_SECRET with ca.crt, $ROOT_FILE.crt and $ROOT_FILE.key; create it"
}

# wait_until WHAT COMMAND...: the command prints why it has failed.
wait_until() {
    local deadline=$((SECONDS + TIMEOUT_SECONDS)) reason
    until reason=$("${@:2}" 2>&1); do
        [ $SECONDS -lt $deadline ] ||
            fail "gave up after $TIMEOUT_SECONDS s of waiting until $1:"$'\n'"$reason"$'\n'"Repair that and repeat" \
                "the command, or roll back. To give a pod the new settings at any cost, delete it."
        sleep 2
    done
}

# registered FILTER: prints the ids of the cluster's nodes that match a jq filter.
registered() {
    flotilla ctl nodes --json | jq ".nodes[] | select($1) | .node"
}

# mark_claim NODE VALUE
mark_claim() {
    api PATCH "$CORE/persistentvolumeclaims/data-$NAME-$1" "{\"metadata\": {\"annotations\": {\"$DRAINED\": $2}}}" \
        >/dev/null
}

check_unused_claims() {
    local claims
    claims=$(api GET "$CORE/persistentvolumeclaims" | jq -r --arg prefix "data-$NAME-" --argjson replicas "$REPLICAS" "
        .items[].metadata | select(.annotations[\"$DRAINED\"] == null) | .name
        | select((ltrimstr(\$prefix) | tonumber? // 0) > \$replicas and startswith(\$prefix))")
    [ -z "$claims" ] || fail "replicas is $REPLICAS, but an earlier installation may have left data in" $claims \
        "as well. Run \"helm uninstall $RELEASE\", install with as many replicas as it had, and then lower the" \
        "number. To discard all of its data instead, also delete every claim data-$NAME-N."
}

# check_change STATEFUL_SET: refuses the changes after which a restarted node could not join the others.
check_change() {
    local name arguments secret
    name=$(jq -r .metadata.name <<<"$1")
    [ "$name" = "$NAME" ] || fail "the name cannot change from $name to $NAME; restore nameOverride and fullnameOverride"
    arguments=$(jq -r '.spec.template.spec.containers[0].args[]' <<<"$1")
    grep -qx -e "--cluster=$CLUSTER_ID" <<<"$arguments" || fail "clusterId cannot change; restore its value"
    grep -qF ".$DOMAIN:" <<<"$arguments" || fail "clusterDomain cannot change; restore its value"
    secret=$(jq -r '.spec.template.spec.volumes[]? | select(.name == "certs")
        | .secret.secretName // .projected.sources[0].secret.name' <<<"$1")
    [ "$secret" = "$CA_SECRET" ] ||
        fail "old and new pods could not call each other if the secret with their CA changed from '$secret' to" \
            "'$CA_SECRET'; to change tls in this way, uninstall the release, which keeps the data, and install it again"
}

# Prints the remaining nodes that are down. The controller needs some seconds to notice that, so they are also probed.
remaining_down() {
    { flotilla status --json || true; } | jq -n --argjson replicas "$REPLICAS" '
        input | .nodes[] | select(.node <= $replicas and (.reachable and .health == "alive" | not)) | .node'
}

# drain NODE: waits until the node has no replicas, or prints why that cannot happen.
drain() {
    local down status previous=""
    while true; do
        down=$(remaining_down) || { echo "the cluster does not answer" >&2 && return 1; }
        # The drain may change the controller's leader, and a new one calls no node alive until it hears from it.
        if [ -n "$down" ] && [ -n "$previous" ]; then
            echo "these remaining nodes are down: ${down//$'\n'/, }" >&2 && return 1
        fi
        previous=$down
        flotilla ctl drain "$1" --wait --wait-timeout 10s && return || status=$?
        [ "$status" = 3 ] || return 1
    done
}

# give_up NODE...: returns the nodes to service, and fails.
give_up() {
    local node
    for node in "$@"; do
        flotilla ctl drain "$node" --cancel || echo "node $node stays drained until the next upgrade" >&2
    done
    fail "cannot lower replicas to $REPLICAS, for the reason above; no pod was stopped"
}

# scale_down CURRENT: moves all replicas off the nodes above REPLICAS. They stay registered, because a secure cluster
# would never accept the id of a removed node again.
scale_down() {
    local down leaving node draining=() deadline=$((SECONDS + 30))
    log_in
    # A pod that is just starting could get replicas before it stops.
    while
        leaving=$(registered ".node > $REPLICAS and .node <= $1") ||
            fail "cannot lower replicas, because the cluster does not answer"
        [ "$(wc -w <<<"$leaving")" -lt $(($1 - REPLICAS)) ] && [ $SECONDS -lt $deadline ]
    do sleep 2; done
    down=$(remaining_down)
    [ -z "$down" ] || fail "cannot lower replicas while these remaining nodes are down:" $down
    while [ -n "$leaving" ]; do
        for node in $leaving; do
            draining+=("$node")
            flotilla ctl drain "$node" || give_up "${draining[@]}"
        done
        for node in $leaving; do drain "$node" || give_up "${draining[@]}"; done
        leaving=$(registered ".node > $REPLICAS and .node <= $1 and (.drained | not)")
    done
    for node in $(seq $((REPLICAS + 1)) "$1"); do mark_claim "$node" '"true"'; done
}

prepare() {
    local set current node
    # This also finds the release's StatefulSet if its name would change.
    set=$(api GET "$STATEFUL_SETS?labelSelector=app.kubernetes.io/instance=$RELEASE" | jq --arg chart "$CHART" '
        .items[] | select((.metadata | .annotations["flotilla/chart"] // .labels["app.kubernetes.io/name"]) == $chart)')
    if [ -n "$set" ]; then check_change "$set"; else check_unused_claims; fi
    [ "$TLS" != chart ] || issue_certificates
    [[ $TLS != chart && $TLS != secret ]] || check_certificates
    current=$(jq .spec.replicas <<<"$set")
    [ "${current:-0}" -le "$REPLICAS" ] || scale_down "$current"
    for node in $(seq "$REPLICAS"); do mark_claim "$node" null; done
}

# Prints the pods of the nodes, one JSON object for each.
pods() {
    api GET "$CORE/pods?labelSelector=$SELECTOR" | jq -c '.items[] | {
        name: .metadata.name,
        uid: .metadata.uid,
        ip: .status.podIP,
        node: (.metadata.labels["apps.kubernetes.io/pod-index"] | tonumber),
        revision: .metadata.labels["controller-revision-hash"],
        is_stopping: (.metadata.deletionTimestamp != null),
        has_started: (.status.containerStatuses[0].started == true),
        is_ready: any(.status.conditions[]?; .type == "Ready" and .status == "True"),
        reason: ((.status.containerStatuses[0].lastState.terminated.message // empty | .[-500:])
            // ([.status.conditions[]? | select(.status != "True") | .message // empty] | last) // "starting")
    }'
}

are_pods_ready() {
    local problems
    problems=$(pods | jq -rs --argjson replicas "$REPLICAS" '
        (range(1; $replicas + 1) as $node | select(all(.[]; .node != $node)) | "pod \($node) does not exist"),
        (.[] | select(.is_stopping or (.is_ready | not)) | "\(.name) is not ready (\(.reason))")') || return
    echo "$problems"
    [ -z "$problems" ]
}

# A new pod is ready before the others can reach it, if the cluster's DNS has cached that its name was unknown.
are_nodes_reachable() {
    { flotilla status --json || true; } | jq -ern --argjson replicas "$REPLICAS" 'input
        | if [.nodes[] | select(.node <= $replicas and .reachable and .health == "alive")] | length == $replicas
        then true else .problems[].message, false end'
}

is_observed() {
    api GET "$STATEFUL_SETS/$NAME" | jq -e '.status.observedGeneration >= .metadata.generation' >/dev/null
}

# keeps_quorums_without NODE
keeps_quorums_without() {
    local status groups
    status=$(flotilla status --json) || true
    jq -en 'input | .groups | length > 0' <<<"$status" >/dev/null || { echo "the cluster does not answer" && return 1; }
    groups=$(jq --argjson node "$1" --argjson lag $LAG_MAX '.group_health[] | select(any(.replicas[]; .node == $node))
        | [.replicas[] | select(.node != $node and (.role | IN("leader", "follower")) and (.lag // $lag) < $lag)] as $up
        | select(.changing or 2 * ($up | length) <= (.replicas | length)) | .gid' <<<"$status") || return
    [ -z "$groups" ] || {
        echo "without node $1, these groups may have no quorum:" $groups
        jq -r '.problems[].message' <<<"$status"
        return 1
    }
}

# restart_next UIDS: restarts one of these pods, or prints why that is not safe. Nodes that do not run come first,
# because the change may be what repairs them.
restart_next() {
    local pod name options
    pod=$(pods | jq -s --argjson uids "$1" '
        map(select((.uid | IN($uids[])) and (.is_stopping | not))) | min_by(.has_started, .is_ready, -.node)') || return
    [ "$pod" != null ] || return 0
    name=$(jq -r .name <<<"$pod")
    options=$(jq '{preconditions: {uid}}' <<<"$pod")
    # A cluster of one node cannot avoid the outage.
    if [ "$(jq .has_started <<<"$pod")" = false ] || [ "$REPLICAS" = 1 ]; then
        api DELETE "$CORE/pods/$name" "$options" >/dev/null || return
    else
        keeps_quorums_without "$(jq .node <<<"$pod")" || { are_pods_ready; return 1; }
        # An eviction respects the disruption budget, and so also what Kubernetes is stopping at the same time.
        [[ $(request POST "$CORE/pods/$name/eviction" "{\"apiVersion\": \"policy/v1\", \"kind\": \"Eviction\",
            \"metadata\": {\"name\": \"$name\"}, \"deleteOptions\": $options}") == 2?? ]] ||
            { jq -r .message response; are_pods_ready; return 1; }
    fi
    echo "restarting $name" >/proc/1/fd/1
}

# Prints the nodes that still use another key than their certificate in the secret has.
nodes_with_old_keys() {
    local running node ip is_ready served
    [[ $TLS == chart || $TLS == secret ]] || return 0
    read_secret "$NODE_SECRET"
    running=$(pods | jq -r "select(.has_started and (.is_stopping | not) and .node <= $REPLICAS)
        | [.node, .ip, .is_ready] | @tsv")
    [ -n "$running" ] || return 0
    while read -r node ip is_ready; do
        [[ $ip != *:* ]] || ip=[$ip]
        served=$({ timeout 10 openssl s_client -connect "$ip:7101" </dev/null 2>/dev/null || true; } |
            openssl x509 -noout -pubkey 2>/dev/null) || {
            [ "$is_ready" = true ] || continue
            fail "$NAME-$node does not answer; check it, and repeat the command"
        }
        [ "$served" = "$(openssl x509 -in "$NODE_SECRET/node-$node.crt" -noout -pubkey)" ] || echo "$node"
    done <<<"$running"
}

# The role monitor lets Prometheus see each etcd keyspace. If the operator has given it grants, it is left alone.
grant_monitor() {
    local role
    role=$(flotilla role list --json | jq '.roles[] | select(.name == "monitor")')
    [ -n "$role" ] || flotilla role add monitor
    if [ -z "$role" ] || jq -e '.grants == [] and all(.users[]; . != "prometheus")' <<<"$role" >/dev/null; then
        flotilla user grant prometheus monitor
    fi
}

finish() {
    local revision outdated nodes node
    wait_until "Kubernetes has seen the change" is_observed
    revision=$(api GET "$STATEFUL_SETS/$NAME" | jq .status.updateRevision)
    wait_until "the credentials of root exist" log_in
    log_in
    nodes=$(nodes_with_old_keys | jq -s .)
    outdated=$(pods | jq -s "map(select(.revision != $revision or (.node | IN(${nodes}[]))) | .uid)")
    for _ in $(jq '.[]' <<<"$outdated"); do
        wait_until "a pod can be restarted safely" restart_next "$outdated"
    done
    wait_until "all pods are ready" are_pods_ready
    wait_until "all nodes are reachable" are_nodes_reachable
    nodes=$(registered ".node <= $REPLICAS and .drained")
    for node in $nodes; do flotilla ctl drain "$node" --cancel; done
    nodes=$(registered ".node > $REPLICAS and .groups != []")
    [ -z "$nodes" ] || fail "these nodes have replicas but no pod: ${nodes//$'\n'/, }; raise replicas, and then lower it again"
    if [[ $USERS == *prometheus* ]] && ! flotilla user list --json | jq -e 'any(.users[]; .name == "prometheus")' \
        >/dev/null; then
        flotilla user add prometheus --no-token
    fi
    [[ $USERS != *prometheus* ]] || grant_monitor
}

command -v jq >/dev/null || fail "the image is older than this chart; set image.tag to a newer one"
case $1 in
    prepare | finish) "$1" ;;
    renew) issue_certificates ;;
esac
