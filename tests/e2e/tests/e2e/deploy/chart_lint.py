"""Lints the Helm chart, and checks properties of its manifests. Usage: chart_lint.py HELM"""

import sys

import yaml
from sandbox import REPOSITORY, attempt, run

HELM, CHART = sys.argv[1], REPOSITORY / "deploy/helm/flotilla"
EVERYTHING = """image.pullSecrets[0].name=registry,storage.className=fast,nodeSelector.disk=ssd,priorityClassName=high,\
tolerations[0].operator=Exists,podAnnotations.a=b,extraEnv[0].name=A,extraEnv[0].value=b,extraVolumes[0].name=backups,\
extraVolumes[0].persistentVolumeClaim.claimName=backups,extraVolumeMounts[0].name=backups,\
extraVolumeMounts[0].mountPath=/backups,tls.nodeSecret=a,tls.rootSecret=b,replicas=5"""


def render(*options, release="flotilla"):
    return list(filter(None, yaml.safe_load_all(run(HELM, "template", release, CHART, *options))))


def find(manifests, kind):
    return next(manifest for manifest in manifests if manifest["kind"] == kind)


def pod(manifests, kind="StatefulSet"):
    return find(manifests, kind)["spec"]["template"]


def arguments(manifests):
    return pod(manifests)["spec"]["containers"][0]["args"]


def selects(selector, template):
    return selector.items() <= template["metadata"]["labels"].items()


for values in ("replicas=3", "tls.enabled=false,networkPolicy=false,antiAffinityTopologyKey=", EVERYTHING):
    run(HELM, "lint", "--strict", CHART, "--set", values)
    manifests = render("--set", values)
    selectors = [manifest["spec"]["selector"] for manifest in manifests if manifest["kind"] == "Service"]
    selectors.append(find(manifests, "PodDisruptionBudget")["spec"]["selector"]["matchLabels"])
    for selector in selectors:
        assert selects(selector, pod(manifests)) and not selects(selector, pod(manifests, "Job")), selector
    assert find(manifests, "PodDisruptionBudget")["spec"]["maxUnavailable"] == 1
    assert ("--insecure" in arguments(manifests)) == ("tls.enabled=false" in values)

for values, named in (("replicas=2", "replicas"), ("clusterId=xyz", "clusterId"), ("tls.enable=false", "enable")):
    result = attempt(HELM, "template", CHART, "--set", values)
    assert result.returncode != 0 and named in result.stderr, (values, result.stderr)
assert "48 characters" in attempt(HELM, "template", "a" * 40, CHART).stderr

default = render()
assert "--scrub-bytes-per-second=50000000" in arguments(
    render("--set-json", 'settings={"scrub-bytes-per-second":50000000}')
)
assert all(manifest["kind"] != "Job" for manifest in render("--set", "init.enabled=false"))
# Kubernetes refuses to change the template of a job.
assert find(default, "Job")["metadata"]["name"] != find(render("--set", "image.tag=x"), "Job")["metadata"]["name"]
# A node refuses its data directory if the cluster id changes.
assert "--cluster=19c196e5647495db2da67eaa8fe8ea4f" in arguments(render("--namespace", "default"))
assert "--cluster=19c196e5647495db2da67eaa8fe8ea4f" not in arguments(render("--namespace", "other"))
