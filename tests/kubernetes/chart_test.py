"""Tests of the Helm chart and of the manifests that are generated from it. check.sh runs them."""

from __future__ import annotations

import base64
import contextlib
import http.server
import json
import re
import sys
import tempfile
import threading
import unittest
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml

from manifests import combine, matches, render
from releases import CHART, CHECKOUT, DASHBOARD_PODS, EVERYTHING, IMAGE, Refused, helm, template

sys.path.append(str(CHART.parent))
import generate  # noqa: E402

TOKEN = base64.b64encode(b"5" * 64).decode()


def only(objects: list[Any], kind: str) -> Any:
    (entry,) = (each for each in objects if each["kind"] == kind)
    return entry


def kinds(objects: list[Any]) -> set[str]:
    return {each["kind"] for each in objects}


def pod_of(objects: list[Any], kind: str = "DaemonSet") -> Any:
    return only(objects, kind)["spec"]["template"]


@contextlib.contextmanager
def cluster_with(secret: Any) -> Iterator[list[str]]:
    """Serves as much of Kubernetes' API as a lookup of the token needs. Yields Helm's options."""
    listed = [
        {"name": f"{kind.lower()}s", "kind": kind, "namespaced": True, "verbs": ["get"]}
        for kind in ("Secret", "Service")
    ]
    answers = {
        "/version": {"major": "1", "minor": "35", "gitVersion": "v1.35.0"},
        "/api": {"kind": "APIVersions", "versions": ["v1"]},
        "/apis": {"kind": "APIGroupList", "groups": []},
        "/api/v1": {"kind": "APIResourceList", "groupVersion": "v1", "resources": listed},
        "/api/v1/namespaces/weightmesh/secrets/weightmesh-token": secret,
    }

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            answer = answers.get(self.path.partition("?")[0])
            self.send_response(200 if answer else 404)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(answer).encode() if answer else b"")

        def log_message(self, *unused: object) -> None:
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
        options = "--dry-run=server", "--kubeconfig=/dev/null", "--disable-openapi-validation"
        address = f"--kube-apiserver=http://127.0.0.1:{server.server_port}"
        try:
            yield [*options, address, "--set=daemonSet.enabled=false,networkPolicy.enabled=false"]
        finally:
            server.shutdown()


def secret_of(release: str | None, key: str = "token") -> Any:
    """The Secret as Helm has stored it for `release`, or as kubectl has made it."""
    metadata: dict[str, Any] = {"name": "weightmesh-token"}
    if release:
        metadata["labels"] = {"app.kubernetes.io/managed-by": "Helm"}
        metadata["annotations"] = {
            "meta.helm.sh/release-name": release,
            "meta.helm.sh/release-namespace": "weightmesh",
        }
    return {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": {key: TOKEN}}


class Chart(unittest.TestCase):
    def test_helm_lint_passes(self) -> None:
        for options in (), EVERYTHING:
            self.assertIn("0 chart(s) failed", helm("lint", "--strict", CHART, IMAGE, *options))

    def test_its_version_is_that_of_the_project(self) -> None:
        project = (CHECKOUT / "CMakeLists.txt").read_text()
        version = yaml.safe_load((CHART / "Chart.yaml").read_text())["version"]
        cure = f"set the new version in {CHART}/Chart.yaml"
        self.assertEqual(version, re.search(r"weightmesh VERSION ([\d.]+)", project)[1], cure)

    def test_by_default_only_daemons_reach_the_daemons(self) -> None:
        objects = template()
        expected = {"DaemonSet", "NetworkPolicy", "PriorityClass", "Secret", "Service"}
        self.assertEqual(kinds(objects), expected)
        pod = pod_of(objects)["spec"]
        self.assertNotIn("hostNetwork", pod)
        arguments = " ".join(pod["containers"][0]["args"])
        self.assertIn("--token-file=", arguments)
        self.assertNotRegex(arguments, "insecure|trusted")
        rules = only(objects, "NetworkPolicy")["spec"]["ingress"]
        (control,) = (rule["from"] for rule in rules if {"port": 7473} in rule["ports"])
        daemons = {"podSelector": only(objects, "DaemonSet")["spec"]["selector"]}
        self.assertEqual(control, [daemons])

    def test_an_empty_list_of_pods_admits_nobody(self) -> None:
        policy = only(template("--set-json=metrics.from=[]"), "NetworkPolicy")
        self.assertEqual([rule["ports"] for rule in policy["spec"]["ingress"]], [[{"port": 7473}]])

    def test_a_dashboard_gets_the_api_and_a_certificate_that_only_reads(self) -> None:
        viewer = "--set=certManager.enabled=true,dashboards.viewers={board}"
        objects = template(viewer, f"--set={DASHBOARD_PODS}")
        tools = [{"namespaceSelector": {"matchLabels": {"team": "tools"}}}]
        rules = only(objects, "NetworkPolicy")["spec"]["ingress"]
        self.assertIn({"from": tools, "ports": [{"port": 7473}]}, rules)
        (viewer,) = (x["spec"] for x in objects if x["metadata"]["name"].endswith("viewer-board"))
        self.assertEqual(viewer["uris"], ["spiffe://weightmesh/viewer/board"])
        self.assertNotIn("Secret", kinds(objects))

    def test_a_packaged_chart_monitors_with_the_shared_alerts_and_dashboard(self) -> None:
        with tempfile.TemporaryDirectory() as folder:
            helm("package", CHART, f"--destination={folder}")
            objects = template(*EVERYTHING, "--namespace=team", chart=next(Path(folder).iterdir()))
        grafana = CHECKOUT / "deploy/grafana"
        alerts = yaml.safe_load((grafana / "alerts.yaml").read_text())
        self.assertEqual(only(objects, "PrometheusRule")["spec"], alerts)
        dashboard = only(objects, "ConfigMap")["data"]["weightmesh.json"]
        self.assertEqual(dashboard.strip(), (grafana / "dashboard.json").read_text().strip())
        monitor, pod = only(objects, "PodMonitor")["spec"], pod_of(objects)
        daemon = pod["spec"]["containers"][0]
        self.assertTrue(matches(monitor["selector"], pod["metadata"]["labels"]))
        port = {"name": monitor["podMetricsEndpoints"][0]["port"], "containerPort": 7475}
        self.assertIn(port, daemon["ports"])
        self.assertIn("--insecure-http", daemon["args"])
        self.assertNotIn("annotations", pod["metadata"], "Prometheus would scrape the pod twice")
        self.assertEqual({each["metadata"].get("namespace") for each in objects}, {"team", None})

    def test_sidecars_can_use_the_chart_without_its_daemons(self) -> None:
        objects = template("--set=daemonSet.enabled=false,image=")
        self.assertEqual(kinds(objects), {"NetworkPolicy", "Secret", "Service"})

    def test_bad_settings_are_refused_with_their_cause(self) -> None:
        refusals = {
            "image=": "image is missing",
            "image=a b": "/image",
            "rdma.enable=true": "'enable' not allowed",
            "metric.enabled=true": "'metric' not allowed",
            "ipv6=yes": "/ipv6",
            "rdma.devices=mlx5_0": "/rdma/devices",
            "daemonSet.stateHostPath=state": "/daemonSet/stateHostPath",
            "dashboards.from[0].namespace=tools": "'namespace' not allowed",
            "gpu.snapshots=tcp": "any-network",
            "gpu.enabled=true": "needs rdma.enabled=true",
            "daemonSet.enabled=false,rdma.enabled=true": "set daemonSet.enabled=true",
            "metrics.podMonitor.enabled=true": "Set metrics.enabled=true",
            "dashboards.viewers={board}": "needs certManager.enabled=true",
            "kubeflow.enabled=true": "kubeflow.image is missing",
        }
        for setting, cause in refusals.items():
            with self.subTest(setting), self.assertRaisesRegex(Refused, cause):
                template(f"--set={setting}")
        with self.assertRaisesRegex(Refused, "would keep Prometheus out"):
            template("--set=metrics.enabled=true", "--set-json=metrics.from=[]")


class Token(unittest.TestCase):
    def test_each_installation_draws_its_own(self) -> None:
        with cluster_with(None) as options:
            tokens = {only(template(*options), "Secret")["data"]["token"] for _ in range(2)}
        self.assertEqual(len(tokens), 2)
        self.assertRegex(base64.b64decode(tokens.pop()), rb"\A[0-9a-f]{64}\Z")

    def test_an_upgrade_keeps_it(self) -> None:
        with cluster_with(secret_of("mesh")) as options:
            self.assertEqual(only(template(*options), "Secret")["data"], {"token": TOKEN})

    def test_the_secret_of_somebody_else_is_left_alone(self) -> None:
        with cluster_with(secret_of(None)) as options:
            self.assertEqual(kinds(template(*options)), {"Service"})

    def test_a_secret_without_it_is_refused(self) -> None:
        cluster = cluster_with(secret_of(None, key="password"))
        with cluster as options, self.assertRaisesRegex(Refused, "has no key `token`"):
            template(*options)


class PlainManifests(unittest.TestCase):
    def test_they_are_current_and_hold_no_token(self) -> None:
        files = generate.plain_files()
        for file, text in files.items():
            self.assertEqual(file.read_text(), text, "run tests/kubernetes/check.sh --generate")
            self.assertNotIn("kind: Secret", text)
        present = generate.PLAIN.rglob("*.yaml")
        marked = {file for file in present if file.read_text().startswith(generate.HEADER)}
        self.assertEqual(marked, files.keys())

    def assert_same_pod(self, plain: Any, of_chart: Any) -> None:
        """Kustomize moves a volume that it has patched."""
        for pod in plain, of_chart:
            pod["spec"]["volumes"].sort(key=lambda volume: volume["name"])
        self.assertEqual(plain, of_chart)

    def test_the_components_together_do_what_their_settings_do(self) -> None:
        shared = ["tls", "ipv6", "metrics", "sites"]
        for layout, kind, names in (
            ("daemonset", "DaemonSet", [*shared, "rdma", "gpu"]),
            ("sidecar", "Job", shared),
        ):
            settings = [each for name in names for each in generate.COMPONENTS[name].settings]
            of_chart = yaml.safe_load(generate.render(*settings)[f"{layout}.yaml"])
            # The sidecar's kustomization has already put in the names of the registry.
            text = json.dumps(pod_of(combine(generate.PLAIN, layout, *names), kind))
            plain = json.loads(re.sub(r"registry[\w./]*/|@sha256:\w+", "", text))
            self.assert_same_pod(plain, of_chart["spec"]["template"])

    def test_trainers_follow_the_daemons_of_nodes_and_not_sidecars(self) -> None:
        trainer = pod_of(render(generate.PLAIN / "ddp/job"), "Job")
        ((term,),) = trainer["spec"]["affinity"]["podAffinity"].values()
        sidecar = pod_of(render(generate.PLAIN / "sidecar"), "Job")
        self.assertTrue(matches(term["labelSelector"], pod_of(template())["metadata"]["labels"]))
        self.assertFalse(matches(term["labelSelector"], sidecar["metadata"]["labels"]))


if __name__ == "__main__":
    unittest.main()
