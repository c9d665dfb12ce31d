"""Follows the Kubernetes part of wiki/Deploy.md. Usage: chart.py FLOTILLA HELM

The real Helm renders the chart. `Kubernetes` below stands in for the controllers and the kubelet: it derives the pods
from the manifests, and takes their command lines, variables, volumes, host names and probes from there.
"""

import os
import re
import shutil
import sys

import yaml
from sandbox import (
    ADMIN, BIN, REPOSITORY, SCRATCH, Container, Page, attempt, eventually, forward_port, image_user,
    redis_reply, run_isolated, steady_writes, write_script,
)

# A secret is a directory, and its manifest is the command line that creates it.
KUBECTL = f"""
case "$*" in
    *--dry-run=client*) echo "${{@:1:5}}" ;;
    "replace -f -") kubectl $(cat) ;;
    "create secret generic "*) install -D -t {SCRATCH}/secrets/$4 ${{5#--from-file=}}/* ;;
    "port-forward pod/flotilla-1 7101 7201") ;;
    *) echo "kubectl $* is not emulated" >&2; exit 1 ;;
esac"""
HELM = f"""
[[ "$*" == *--reuse-values* ]] || : > {SCRATCH}/values
grep -o -e '--set [^ ]*' <<< "$*" >> {SCRATCH}/values
cd {REPOSITORY}
{os.path.abspath(sys.argv[2])} template $2 $3 $(cat {SCRATCH}/values) > {SCRATCH}/manifests"""


class Kubernetes:
    def __init__(self):
        self.pods, self.templates, self.jobs = {}, {}, set()

    def find(self, kind, name=None):
        manifests = filter(None, yaml.safe_load_all((SCRATCH / "manifests").read_text()))
        return next(it for it in manifests if it["kind"] == kind and name in (None, it["metadata"]["name"]))

    def volume(self, pod, spec, name):
        secret = next((it["secret"] for it in spec.get("volumes", []) if it["name"] == name), None)
        path = SCRATCH / "volumes" / f"{name}-{pod}"
        path.mkdir(parents=True, exist_ok=True)
        group = spec["securityContext"]["fsGroup"]
        if secret:
            for file in (SCRATCH / "secrets" / secret["secretName"]).iterdir():
                assert file.name != "ca.key", "the key of the CA must stay out of Kubernetes"
                copy = shutil.copy(file, path)
                os.chown(copy, 0, group)
                os.chmod(copy, secret["defaultMode"])
        else:
            claims = self.find("StatefulSet")["spec"]["volumeClaimTemplates"]
            assert name in [claim["metadata"]["name"] for claim in claims]
            (path / "lost+found").mkdir(mode=0o700, exist_ok=True)
            os.chown(path, 0, group)
            path.chmod(0o2775)
        return path

    def start(self, pod, host_name, spec, ordinal=None):
        (container,) = spec["containers"]
        assert (spec["securityContext"]["runAsUser"], spec["securityContext"]["runAsGroup"]) == image_user()
        fields = {"metadata.name": pod, "metadata.labels['apps.kubernetes.io/pod-index']": str(ordinal)}
        environment = {
            it["name"]: it["value"] if "value" in it else fields[it["valueFrom"]["fieldRef"]["fieldPath"]]
            for it in container.get("env", [])
        }
        arguments = [re.sub(r"\$\((\w+)\)", lambda name: environment[name[1]], it) for it in container["args"]]
        mounts = [
            (self.volume(pod, spec, it["name"]), it["mountPath"], it.get("readOnly", False))
            for it in container.get("volumeMounts", [])
        ]
        return Container(host_name, arguments, environment, mounts)

    def start_node(self, ordinal):
        stateful_set = self.find("StatefulSet")
        spec, pod = stateful_set["spec"], f"{stateful_set['metadata']['name']}-{ordinal}"
        # Otherwise no node could become ready: it needs the others, and their host names.
        service = self.find("Service", spec["serviceName"])["spec"]
        assert spec["podManagementPolicy"] == "Parallel"
        assert service["clusterIP"] == "None" and service["publishNotReadyAddresses"]
        host_name = f"{pod}.{spec['serviceName']}.default.svc.cluster.local"
        self.templates[ordinal] = spec["template"]["spec"]
        self.pods[ordinal] = self.start(pod, host_name, spec["template"]["spec"], ordinal)

    def stop_node(self, ordinal):
        hook = self.templates[ordinal]["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]
        assert self.pods[ordinal].exec(*hook).returncode == 0
        self.pods[ordinal].stop()

    def passes(self, ordinal, probe):
        """Like the kubelet, calls the pod's IP address without credentials, and accepts any certificate."""
        container, pod = self.templates[ordinal]["containers"][0], self.pods[ordinal]
        assert pod.process.poll() is None, f"{pod.name} has exited"
        get = container[probe]["httpGet"]
        port = next(it["containerPort"] for it in container["ports"] if it["name"] == get["port"])
        url = f"{get['scheme']}://{pod.address}:{port}{get['path']}"
        return attempt("curl", "--fail", "--insecure", "--max-time", "10", url).returncode == 0

    def wait_for(self, probe, ordinals):
        for ordinal in ordinals:
            eventually(f"pod {ordinal} passes its {probe}", lambda: self.passes(ordinal, probe))

    def update_nodes(self):
        spec = self.find("StatefulSet")["spec"]
        first = spec["ordinals"]["start"]
        for ordinal in range(first, first + spec["replicas"]):
            if ordinal not in self.pods:
                self.start_node(ordinal)
        self.wait_for("startupProbe", self.pods)
        for ordinal in sorted(self.pods, reverse=True):
            if self.templates[ordinal] != spec["template"]["spec"]:
                self.stop_node(ordinal)
                self.start_node(ordinal)
                self.wait_for("readinessProbe", [ordinal])

    def run_job(self):
        job = self.find("Job")
        name = job["metadata"]["name"]
        assert name not in self.jobs
        self.jobs.add(name)
        pod = self.start(name, name, job["spec"]["template"]["spec"])
        pod.wait()
        self.wait_for("readinessProbe", self.pods)
        return pod.log.read_text()


def test():
    write_script(BIN / "kubectl", KUBECTL)
    write_script(BIN / "helm", HELM)
    page, kubernetes = Page("wiki/Deploy.md"), Kubernetes()
    pods = kubernetes.pods

    page.run_next("Install")
    page.run_next("Install")
    kubernetes.update_nodes()
    kubernetes.wait_for("livenessProbe", pods)
    assert not kubernetes.passes(1, "readinessProbe"), "a pod is ready before the cluster exists"
    assert "created groups 1,2,3" in kubernetes.run_job()
    for port in (7101, 7201, 7301):
        forward_port(port, lambda port=port: (pods[1].address, port))
    page.run_section("Install")
    page.shell("flotilla --timeout=2m put greeting hello")
    anonymous = attempt("flotilla", "--endpoints=localhost:7101", f"--ca-cert={ADMIN}/root/ca.crt", "get", "greeting")
    assert anonymous.returncode == 5, anonymous
    assert redis_reply("localhost", 7301, f"{ADMIN}/root/ca.crt").startswith("-NOAUTH")

    before = dict(pods)
    page.run_section("Add a node")
    kubernetes.update_nodes()
    assert "nothing was changed" in kubernetes.run_job()
    assert len(pods) == 4 and before.items() <= pods.items(), "adding a node restarted the others"

    # An application in another pod.
    root = {f"FLOTILLA_{name}": f"/certs/{file}" for name, file in
            (("CA_CERT", "ca.crt"), ("CERT", "client-root.crt"), ("KEY", "client-root.key"))}
    root["FLOTILLA_ENDPOINTS"] = ",".join(f"{pod.name}:7101" for pod in pods.values())
    application = Container("application", ["--version"], root, [(SCRATCH / "secrets/flotilla-root", "/certs", True)])
    with steady_writes(lambda *arguments: application.exec("flotilla", *arguments)):
        before = dict(pods)
        page.run_section("Upgrade the nodes")
        kubernetes.update_nodes()
        assert not before.items() & pods.items(), "the upgrade left a pod running"
        assert "nothing was changed" in kubernetes.run_job()
        kubernetes.stop_node(2)
        shutil.rmtree(SCRATCH / "volumes/data-flotilla-2")
        kubernetes.start_node(2)
        kubernetes.wait_for("readinessProbe", [2])
    page.shell("until flotilla status; do sleep 0.2; done")
    assert page.shell("flotilla --timeout=2m get greeting") == "hello\n"

    # Without a quorum, a node must be alive but not ready.
    for ordinal in (2, 3, 4):
        pods[ordinal].stop()
    eventually("pod 1 is not ready", lambda: not kubernetes.passes(1, "readinessProbe"))
    kubernetes.wait_for("livenessProbe", [1])


run_isolated(test)
