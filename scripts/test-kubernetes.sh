#!/usr/bin/env bash
# Takes the Helm chart through the life of a cluster, under a checked load. `make test-kubernetes` runs it.
#
#   scripts/test-kubernetes.sh CONTEXT IMAGE
#
# CONTEXT is a context of kubectl. If it is a kind cluster, IMAGE is loaded into it, and otherwise it must be able to
# pull IMAGE. The test works in a namespace of its own, which it deletes if it passes. It also cordons one worker for a
# moment, but evicts only its own pod.

set -euo pipefail
shopt -s inherit_errexit
cd "$(dirname "${BASH_SOURCE[0]}")/.."

fail() { echo "FAILED: $*" >&2 && exit 1; }

[ $# = 2 ] && [ -n "$1" ] || fail "name the cluster, as in: make test-kubernetes KUBE_CONTEXT=kind-kind"
CONTEXT=$1 IMAGE=$2
[[ ${IMAGE##*/} == *:* ]] || IMAGE+=:latest
NAMESPACE=flotilla-test-$RANDOM
CHART=deploy/helm/flotilla
HELM=$(command -v helm || scripts/tool.sh helm)
WEED=$(scripts/tool.sh weed)
command -v kubectl >/dev/null || fail "kubectl is missing; install it"
[[ $CONTEXT != kind-* ]] || kind load docker-image --name "${CONTEXT#kind-}" "$IMAGE"

kubectl() { command kubectl --context "$CONTEXT" --namespace "$NAMESPACE" "$@"; }
helm() { "$HELM" --kube-context "$CONTEXT" --namespace "$NAMESPACE" "$@"; }
# in_pod POD ARGUMENT...: runs flotilla there.
in_pod() { kubectl exec --stdin "$1" -- flotilla "${@:2}"; }
flotilla() { in_pod flotilla-1 "$@"; }
pod_ids() { kubectl get pod "$@" --output 'jsonpath={..metadata.uid}'; }
upgrade() { helm upgrade flotilla $CHART --reset-then-reuse-values --hide-notes "$@"; }

# eventually COMMAND...
eventually() {
    local deadline=$((SECONDS + 300))
    until "$@" >/dev/null 2>&1 </dev/null; do
        [ $SECONDS -lt $deadline ] || { "$@" </dev/null || fail "timed out waiting for: $*"; }
        sleep 2
    done
}

# refused MESSAGE COMMAND...: the command must fail, and it or its hook must say MESSAGE.
refused() {
    local output
    ! output=$("${@:2}" 2>&1) || fail "this was not refused: ${*:2}"
    output+=$(kubectl logs --selector 'app.kubernetes.io/component in (prepare,finish)' --tail 20)
    [[ $output == *"$1"* ]] || fail "${*:2} did not say '$1', but: $output"
}

is_healthy() {
    kubectl wait --for condition=Ready --timeout 0 pod --selector app.kubernetes.io/component=node && flotilla status
}

count_writes() { kubectl exec load -- grep -c '' "/tmp/$1.acknowledged"; }
has_more_writes() { [ "$(count_writes "$1")" -gt "$2" ]; }

# Checks the load since the previous call. With an argument, calls may have failed.
check_load() {
    local cli http log
    eventually is_healthy
    # Each client must check each of its keys once more.
    cli=$(count_writes cli) http=$(count_writes http)
    eventually has_more_writes cli $((cli + 32))
    eventually has_more_writes http $((http + 32))
    log=$(kubectl exec load -- sh -c 'cat /tmp/problems; : >/tmp/problems')
    [[ $log != *"wrong count"* ]] || fail "a write was lost or repeated: $log"
    [ $# -gt 0 ] || [ -z "$log" ] || fail "a client saw an error: $log"
}

step() { echo "=== $* (at $SECONDS s)"; }

# run_pod NAME: a pod with the image that waits for commands, and has the credentials of root.
run_pod() {
    kubectl apply --filename - <<YAML
{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "$1", "labels": {"app": "$1"}}, "spec": {
  "terminationGracePeriodSeconds": 1,
  "securityContext": {"runAsNonRoot": true, "fsGroup": 10001, "seccompProfile": {"type": "RuntimeDefault"}},
  "volumes": [{"name": "root", "secret": {"secretName": "flotilla-root"}}],
  "containers": [{"name": "main", "image": "$IMAGE", "imagePullPolicy": "IfNotPresent", "command": ["sleep", "1d"],
    "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
    "volumeMounts": [{"name": "root", "mountPath": "/root-secret"}],
    "env": [{"name": "FLOTILLA_ENDPOINTS", "value": "flotilla:7101"},
      {"name": "FLOTILLA_CA_CERT", "value": "/root-secret/ca.crt"},
      {"name": "FLOTILLA_CERT", "value": "/root-secret/client-root.crt"},
      {"name": "FLOTILLA_KEY", "value": "/root-secret/client-root.key"}]}]}}
YAML
    kubectl wait --for condition=Ready --timeout 5m "pod/$1"
}

# load CLIENT: increments 32 counters in turn through the service, so each reply must be the number of the round. A
# call retries for 30 seconds. If that fails, it is a problem, and is repeated with the same idempotency key.
load() {
    local round key count
    cli() { flotilla increment --timeout 30s --idempotency-key "$2" "$1"; }
    http() {
        curl --silent --show-error --fail --retry 30 --retry-delay 1 --retry-max-time 30 --retry-all-errors \
            --connect-timeout 2 --max-time 12 --cacert "$FLOTILLA_CA_CERT" --cert "$FLOTILLA_CERT" \
            --key "$FLOTILLA_KEY" --header "Idempotency-Key: $2" --request POST --output /tmp/reply \
            "https://flotilla:7201/v1/increment/$1" && sed -E 's/.*"value": ?"([0-9]+)".*/\1/' /tmp/reply
    }
    for ((round = 1; ; round++)); do
        for key in "$1"-{1..32}; do
            until count=$($1 "$key" "$key-$round" 2>"/tmp/$1.error"); do
                echo "$(date +%T) $key: $(tail -n 2 "/tmp/$1.error")" >>/tmp/problems
                sleep 1
            done
            [ "$count" = $round ] || echo "wrong count: $key is $count in round $round" >>/tmp/problems
            echo "$key $round" >>"/tmp/$1.acknowledged"
            sleep 0.1
        done
    done
}

worker=
finish() {
    local status=$?
    [ -z "$worker" ] || kubectl uncordon "$worker"
    [ $status = 0 ] || { kubectl get pods --output wide; echo "the namespace $NAMESPACE is kept for inspection"; }
}
kubectl create namespace $NAMESPACE
trap finish EXIT
kubectl label namespace $NAMESPACE pod-security.kubernetes.io/enforce=restricted
# Small requests and no anti-affinity let the test fit a laptop, whose workers have no zone label.
VALUES=(--set "image.repository=${IMAGE%:*},image.tag=${IMAGE##*:},antiAffinityTopologyKey=,storage.size=2Gi"
    --set resources.requests.cpu=100m,resources.requests.memory=256Mi,backup.credentialsSecret=s3
    --set zoneLabel=kubernetes.io/os,podLabels.test=$NAMESPACE)
kubectl create secret generic s3 --from-env-file <(printf '%s\n' AWS_ACCESS_KEY_ID=test AWS_SECRET_ACCESS_KEY=secret \
    AWS_REGION=us-east-1 AWS_ENDPOINT_URL=http://s3:8333 AWS_ALLOW_HTTP=true)

step install
helm install flotilla $CHART "${VALUES[@]}"
helm test flotilla
keys=$(kubectl exec flotilla-2 -- grep -rl 'PRIVATE KEY' /etc/flotilla)
[ "$keys" = /etc/flotilla/node.key ] || fail "pod 2 can read these keys: $keys"
host=$(kubectl get pod flotilla-2 --output 'jsonpath={.spec.nodeName}')
zone=$(kubectl get node "$host" --output 'jsonpath={.metadata.labels.kubernetes\.io/os}')
[ "$(kubectl exec flotilla-2 -- sh -c "flotilla ctl nodes --json | jq -r '.nodes[1].zone'")" = "$zone" ] ||
    fail "node 2 is not in the zone '$zone' of its host"
run_pod load
kubectl exec load -- bash -c 'for key in {1..20000}; do printf "bulk/%s\t%01000d\n" $key $key; done >/tmp/bulk &&
    flotilla import /tmp/bulk && touch /tmp/problems'
kubectl exec load -- bash -c "$(declare -f load); exec &>/dev/null; load cli & load http &"
eventually has_more_writes cli 0
eventually has_more_writes http 0
check_load

step delete one pod
kubectl delete pod flotilla-2
check_load

step delete all pods
kubectl delete pod flotilla-{1,2,3}
check_load with errors

step lose a volume
disk_of_node_3() { kubectl exec flotilla-1 -- sh -c "flotilla ctl nodes --json | jq -e '.nodes[2].disk'"; }
before=$(disk_of_node_3)
kubectl delete --wait=false pvc data-flotilla-3
kubectl delete pod flotilla-3
check_load
[ "$(disk_of_node_3)" != "$before" ] || fail "node 3 has kept its data directory"

step drain a worker
before=$(pod_ids flotilla-1)
worker=$(kubectl get pod flotilla-1 --output 'jsonpath={.spec.nodeName}')
kubectl drain "$worker" --pod-selector statefulset.kubernetes.io/pod-name=flotilla-1,test=$NAMESPACE --delete-emptydir-data
kubectl uncordon "$worker"
worker=
check_load
[ "$(pod_ids flotilla-1)" != "$before" ] || fail "the drain has evicted no pod"

before=$(pod_ids flotilla-{1,2,3})
for replicas in 5 3 5; do
    step scale to $replicas
    upgrade --set replicas=$replicas
    [ $replicas = 3 ] || eventually kubectl exec flotilla-1 -- sh -c \
        "flotilla ctl nodes --json | jq -e '.nodes | length == 5 and all(.groups != [])'"
    check_load
done

step roll back to 3
helm rollback flotilla
check_load

step refuse unsafe changes
refused "cannot lower replicas" upgrade --set replicas=1
refused "the name cannot change" upgrade --set fullnameOverride=other
refused "could not call each other" upgrade --set tls.enabled=false
[ "$(pod_ids flotilla-{1,2,3})" = "$before" ] || fail "scaling has restarted a pod"

step stop a bad upgrade at its first pod
before=$(pod_ids flotilla-{1,2})
refused "flotilla-3 is not ready" upgrade --set settings.heartbeat=1h,hooks.timeoutSeconds=20
[ "$(pod_ids flotilla-{1,2})" = "$before" ] || fail "the upgrade has stopped a pod although another was down"

step repair it with a good upgrade
upgrade --set settings.heartbeat=100ms,hooks.timeoutSeconds=240
for id in $before; do [[ $(pod_ids flotilla-{1,2}) != *$id* ]] || fail "the upgrade has left a pod outdated"; done
check_load

step renew the certificates
serial() { kubectl exec load -- sh -c "openssl s_client -connect flotilla-$1.flotilla-nodes:7101 </dev/null 2>/dev/null |
    openssl x509 -noout -serial"; }
has_new_serial() { local new && new=$(serial "$1") && [ "$new" != "${serials[$1]}" ]; }
for node in 1 2 3; do serials[node]=$(serial $node); done
before=$(pod_ids flotilla-{1,2,3})
# With this lifetime, less than a third is left.
kubectl create job renew --from cronjob/flotilla-renew --dry-run=client --output yaml |
    kubectl set env --local --filename - --output yaml LIFETIME_DAYS=2000 | kubectl apply --filename -
for node in 1 2 3; do eventually has_new_serial $node; done
[ "$(pod_ids flotilla-{1,2,3})" = "$before" ] || fail "the renewal has restarted a pod"
check_load

step replace a key
kubectl patch secret flotilla-nodes --patch '{"data": {"node-2.crt": null, "node-2.key": null}}'
serials[2]=$(serial 2)
before=$(pod_ids flotilla-{1,3})
upgrade
eventually has_new_serial 2
[ "$(pod_ids flotilla-{1,3})" = "$before" ] || fail "a pod with an unchanged key was restarted"
check_load

step reinstall
helm uninstall flotilla --wait --cascade foreground
refused "an earlier installation" helm install flotilla $CHART "${VALUES[@]}" --set replicas=1
helm uninstall flotilla
helm install flotilla $CHART "${VALUES[@]}" --hide-notes
check_load with errors

step back up to S3
run_pod s3
kubectl expose pod s3 --port 8333
kubectl exec --stdin s3 -- sh -c 'cat >/tmp/weed && chmod +x /tmp/weed' <"$WEED"
kubectl exec s3 -- sh -c 'AWS_ACCESS_KEY_ID=test AWS_SECRET_ACCESS_KEY=secret /tmp/weed server -s3 -dir . \
    -ip 127.0.0.1 -s3.ip.bind 0.0.0.0 -volume.max 100 -master.volumeSizeLimitMB 64 -master.telemetry=false >/tmp/log 2>&1 &'
eventually kubectl exec load -- curl --fail --aws-sigv4 aws:amz:us-east-1:s3 --user test:secret --request PUT \
    --header 'x-amz-content-sha256: UNSIGNED-PAYLOAD' http://s3:8333/backups
acknowledged=$(kubectl exec load -- sh -c 'tail -q -n 32 /tmp/*.acknowledged')
flotilla backup start s3://backups/test --wait </dev/null
check_load

step restore into a second release, which has one node and credentials in a file
kubectl create secret generic s3-file --from-literal "s3=$(kubectl exec flotilla-1 -- env | grep ^AWS_)"
helm install copy $CHART "${VALUES[@]}" --hide-notes --set replicas=1,backup.credentialsSecret= \
    --set settings.backup-credentials-dir=/credentials \
    --set-json 'extraVolumes=[{"name": "s3", "secret": {"secretName": "s3-file", "defaultMode": 288}}]' \
    --set-json 'extraVolumeMounts=[{"name": "s3", "mountPath": "/credentials"}]'
in_pod copy-flotilla-1 restore s3://backups/test --credentials s3 </dev/null
restored=$(in_pod copy-flotilla-1 export - </dev/null)
[ "$(grep ^bulk/ <<<"$restored" | sort)" = "$(kubectl exec load -- cat /tmp/bulk | sort)" ] ||
    fail "the restored keys differ from the imported ones"
while read -r key count; do
    [ "$(grep -P "^$key\t" <<<"$restored" | cut -f 2)" -ge "$count" ] || fail "the backup lacks write $count of $key"
done <<<"$acknowledged"

step grow it to 3
helm upgrade copy $CHART --reset-then-reuse-values --hide-notes --set replicas=3
helm test copy

echo "$(($(count_writes cli) + $(count_writes http))) writes were checked"
helm uninstall flotilla copy
kubectl delete namespace $NAMESPACE
echo "test-kubernetes: all passed in $SECONDS s"
