"""Lints the Helm chart, and checks properties of its manifests. Usage: chart_lint.py HELM"""

import json
import sys

import yaml
from sandbox import REPOSITORY, attempt, run

HELM, CHART = sys.argv[1], REPOSITORY / "deploy/helm/flotilla"
EVERYTHING = """imagePullSecrets[0].name=registry,storage.className=fast,nodeSelector.disk=ssd,priorityClassName=high,\
tolerations[0].operator=Exists,podAnnotations.a=b,extraEnv[0].name=A,extraEnv[0].value=b,extraVolumes[0].name=backups,\
extraVolumes[0].persistentVolumeClaim.claimName=backups,extraVolumeMounts[0].name=backups,\
extraVolumeMounts[0].mountPath=/backups,tls.nodeSecret=a,tls.rootSecret=b,replicas=5,service.type=LoadBalancer,\
service.annotations.a=b,serviceAccount.annotations.a=b,podLabels.a=b,fullnameOverride=db,backup.credentialsSecret=s3,\
topologySpreadConstraints[0].maxSkew=1,affinity.nodeAffinity.a=b,podSecurityContext.runAsUser=7"""
MONITORED = ",".join(f"metrics.{it}.enabled=true" for it in ("serviceMonitor", "prometheusRule", "grafanaDashboard"))
MANAGED = f"tls.certManager.issuerRef.name=ca,tls.extraHosts={{db.example.org,10.0.0.1}},{MONITORED}"


def render(*options, release="flotilla"):
    return list(filter(None, yaml.safe_load_all(run(HELM, "template", release, CHART, "--namespace=default", *options))))


def find(manifests, kind, name=""):
    return next(it for it in manifests if it["kind"] == kind and name in it["metadata"]["name"])


def pod(manifests):
    return find(manifests, "StatefulSet")["spec"]["template"]


def arguments(manifests):
    return pod(manifests)["spec"]["containers"][0]["args"]


def selects(selector, template):
    return selector.items() <= template["metadata"]["labels"].items()


for values in ("replicas=1", f"tls.enabled=false,networkPolicy=false,zoneLabel=,{MONITORED}", EVERYTHING, MANAGED):
    run(HELM, "lint", "--strict", CHART, "--set", values)
    manifests = render("--set", values)
    selectors = [manifest["spec"]["selector"] for manifest in manifests if manifest["kind"] == "Service"]
    selectors.append(find(manifests, "PodDisruptionBudget")["spec"]["selector"]["matchLabels"])
    jobs = [manifest["spec"]["template"] for manifest in manifests if manifest["kind"] == "Job"]
    for selector in selectors:
        assert selects(selector, pod(manifests)) and not any(selects(selector, job) for job in jobs), selector
    spec = pod(manifests)["spec"]
    mounts = [mount for it in spec["initContainers"] + spec["containers"] for mount in it["volumeMounts"]]
    assert all("subPathExpr" in mount for mount in mounts if mount["name"] == "keys"), "a pod sees other nodes' keys"
    assert find(manifests, "PodDisruptionBudget")["spec"]["maxUnavailable"] == 1
    assert ("--insecure" in arguments(manifests)) == ("tls.enabled=false" in values)

for values, named in (("replicas=2", "replicas"), ("clusterId=xyz", "clusterId"), ("tls.enable=false", "enable"),
                      (f"{MANAGED},tls.nodeSecret=a", "excludes"), ("hooks=null", "--reset-then-reuse-values")):
    result = attempt(HELM, "template", CHART, "--set", values)
    assert result.returncode != 0 and named in result.stderr, (values, result.stderr)
assert "48 characters" in attempt(HELM, "template", "a" * 40, CHART).stderr

default = render()
assert "--scrub-bytes-per-second=50000000" in arguments(
    render("--set-json", 'settings={"scrub-bytes-per-second":50000000}')
)
for values, count in (("etcd.enabled=true", 5), ("etcd.enabled=false", 0), ("etcd=null", 0)):
    # The pod's port and variable, both services and the network policy. `--reuse-values` of 0.2.0 has no `etcd`.
    assert json.dumps(render("--set", values)).count("7501") == count, values
assert not any("etcd" in it for it in arguments(default)), "an image of 0.2.0 would not start"
assert all("-init-" not in manifest["metadata"]["name"] for manifest in render("--set", "init.enabled=false"))
assert pod(default) == pod(render("--set", "replicas=16")), "scaling would restart the nodes"
# Kubernetes refuses to change the template of a job.
assert find(default, "Job", "init")["metadata"] != find(render("--set", "image.tag=x"), "Job", "init")["metadata"]
# A node refuses its data directory if the cluster id changes.
assert "--cluster=19c196e5647495db2da67eaa8fe8ea4f" in arguments(render("--namespace", "default"))
assert "--cluster=19c196e5647495db2da67eaa8fe8ea4f" not in arguments(render("--namespace", "other"))

managed = render("--set", MANAGED)
node = find(managed, "Certificate", "node-3")["spec"]
assert (node["commonName"], node["ipAddresses"]) == ("node:3", ["127.0.0.1", "10.0.0.1"]), node
assert {"flotilla", "flotilla.default.svc", "db.example.org"} < set(node["dnsNames"]), node
sources = next(it for it in pod(managed)["spec"]["volumes"] if it["name"] == "keys")["projected"]["sources"]
assert node["secretName"] in [source["secret"]["name"] for source in sources]
monitor = find(managed, "ServiceMonitor")["spec"]
services = [it for it in managed if it["kind"] == "Service" and selects(monitor["selector"]["matchLabels"], it)]
assert [it["spec"]["clusterIP"] for it in services] == ["None"], "Prometheus must scrape each pod once"
assert find(managed, "Certificate", monitor["endpoints"][0]["tlsConfig"]["keySecret"]["name"])
rules, dashboard = ((REPOSITORY / "deploy" / it).read_text() for it in ("prometheus/alerts.yml", "grafana/flotilla.json"))
assert find(managed, "PrometheusRule")["spec"] == yaml.safe_load(rules)
assert json.loads(find(managed, "ConfigMap")["data"]["flotilla.json"]) == json.loads(dashboard)
for script in CHART.glob("files/*.sh"):
    run("bash", "-n", script)
