"""The manifests under a real kubelet, scheduler and controllers.

Needs the images of deploy/docker/build.sh in podman. `tests/run.sh --step kubelet` makes them.

The cluster has one node, in a virtual machine. The tests apply deploy/kubernetes, and check that
four trainer pods learn, survive evictions and kills, and wait for their node's daemon. A *round* is
one training step with an exchange of weights. One test installs the Helm chart instead, and runs a
torchrun script under `weightmesh run --ddp`.
"""

import json
import re
import subprocess
import tempfile
import unittest
from pathlib import Path

from cluster import CHECKOUT, Cluster, image_of
from rings import end_only_after_a_restart, last_accuracy

INDEX = "batch.kubernetes.io/job-completion-index"


def slowly(entry):
    if entry["kind"] == "Job":
        entry["spec"]["template"]["spec"]["containers"][0]["args"].append("--pace-ms=300")


def with_the_hosts_pytorch(entry):
    """An image with PyTorch has gigabytes. So the pod mounts the host's Python and weightmesh."""
    if entry["kind"] == "ConfigMap":
        entry["data"]["train.py"] = end_only_after_a_restart(entry["data"]["train.py"])
        return
    pod = entry["spec"]["template"]["spec"]
    (trainer,) = pod["containers"]
    print_folder = CHECKOUT / "tests/python/environment.sh", "--print"
    venv = subprocess.check_output(print_folder, text=True).strip()
    package, libraries = CHECKOUT / "client/python", CHECKOUT / "build/release/lib"
    for number, path in enumerate(map(str, ("/usr", venv, package, libraries))):
        pod["volumes"].append({"name": f"host{number}", "hostPath": {"path": path}})
        mount = {"name": f"host{number}", "mountPath": path, "readOnly": True}
        trainer["volumeMounts"].append(mount)
    trainer["image"] = image_of("weightmesh-trainer")
    trainer["command"][:0] = f"{venv}/bin/python", "-m"
    trainer["env"] += [
        {"name": "PYTHONPATH", "value": str(package)},
        {"name": "WEIGHTMESH_LIBRARY", "value": f"{libraries}/libweightmesh.so"},
    ]


class KubeletTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        folder = cls.enterClassContext(tempfile.TemporaryDirectory(prefix="weightmesh-kubelet-"))
        cls.cluster = Cluster(Path(folder))
        cls.addClassCleanup(cls.cluster.machine.turn_off)
        cls.cluster.start(["weightmesh", "weightmesh-trainer"])

    def use(self, namespace):
        self.namespace = namespace

    def tearDown(self):
        self.remove_pods(self.namespace)

    def remove_pods(self, namespace):
        self.use(namespace)
        self.kubectl("delete jobs,daemonsets --all")
        self.cluster.wait(lambda: not self.get("pods")["items"], "the end of all pods")

    def kubectl(self, words):
        return self.cluster.kubectl(f"--namespace {self.namespace} {words}")

    def get(self, words):
        return self.cluster.get(f"--namespace {self.namespace} {words}")

    def create_token(self):
        """As the manual does, but the virtual machine has no /dev/stdin."""
        self.kubectl("delete secret weightmesh-token --ignore-not-found")
        source = '--from-file=token=/proc/self/fd/0 <<<"$(openssl rand -hex 32)"'
        self.kubectl(f"create secret generic weightmesh-token {source}")

    def pods(self, phase):
        """The names of the job's pods in this phase, by their replica."""
        pods = self.get(f"pods --selector {INDEX} --field-selector status.phase={phase}")["items"]
        return {int(pod["metadata"]["labels"][INDEX]): pod["metadata"]["name"] for pod in pods}

    def log(self, pod):
        return self.kubectl(f"logs {pod} --container trainer")

    def wait_for_training(self, sign):
        self.cluster.wait(lambda: len(self.pods("Running")) == 4, "four pods")
        pods = self.pods("Running")
        self.cluster.wait(lambda: all(sign in self.log(pod) for pod in pods.values()), "training")
        return pods

    def wait_for_end(self, job):
        """Waits for the job's end, and returns the pod that has finished each replica.

        The emulator needs many seconds for a round, so the timeout restarts after every 40 rounds.
        """
        first = f"logs --selector {INDEX}=0 --container trainer --tail -1"
        for sign in (f"round {count}/" for count in range(40, 280, 40)):
            self.cluster.wait(lambda sign=sign: sign in self.kubectl(first), sign)
        self.cluster.wait(lambda: self.get(f"job/{job}")["status"].get("conditions"), "the end")
        pods = self.pods("Succeeded")
        self.assertEqual(sorted(pods), [0, 1, 2, 3], self.kubectl("get pods"))
        return pods

    def wait_for_refusal(self, reason):
        self.cluster.wait(lambda: reason in json.dumps(self.get("pods")), f"a pod with '{reason}'")

    def evict(self, pod):
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        path = f"/api/v1/namespaces/{self.namespace}/pods/{pod}/eviction"
        self.kubectl(f"create --raw {path} --filename - <<<'{json.dumps(eviction)}'")

    def assert_has_learned(self, pod):
        """Checks the accuracy. A replica that trains alone stays below 94 %."""
        log = self.log(pod)
        ended = re.search(r"accuracy ([\d.]+) % after 280 rounds in [\d.]+ s\n", log)
        self.assertTrue(ended and float(ended[1]) > 94, log)

    def assert_only_port_forward_reads_the_page(self):
        def status(host):
            ask = f"exec 3<>/dev/tcp/{host}/7475; printf 'GET /api/runs HTTP/1.0\\r\\n\\r\\n' >&3"
            return self.cluster.machine.run(f"{ask}; head -n 1 <&3")

        (pod,) = self.get("pods --selector app.kubernetes.io/name=weightmesh")["items"]
        self.assertIn("403", status(pod["status"]["podIP"]))
        forward = self.cluster.start_kubectl("-n weightmesh port-forward ds/weightmesh 7475")
        self.addCleanup(forward.stop)
        forward.wait_for("Forwarding from")
        self.assertIn("200", status("127.0.0.1"))

    def wait_for_log(self, pod, text):
        def has_come():
            phase = self.get(f"pod/{pod}")["status"]["phase"]
            log = "" if phase == "Pending" else self.log(pod)
            self.assertNotEqual(phase, "Failed", log)
            return text in log

        self.cluster.wait(has_come, f"'{text}' from {pod}")

    def wait_for_daemon(self, other_than=None):
        """Returns the name of the daemon's pod, and the daemon's node id."""

        def ready():
            pods = self.get("pods --selector app.kubernetes.io/name=weightmesh")["items"]
            return [
                pod["metadata"]["name"]
                for pod in pods
                if pod["metadata"]["name"] != other_than
                and any(each["ready"] for each in pod["status"].get("containerStatuses", []))
            ]

        self.cluster.wait(ready, "the daemon")
        (pod,) = ready()
        ask = "weightmeshctl --timeout-ms=60000 --output=json topology"
        (node,) = json.loads(self.kubectl(f"exec {pod} --container weightmeshd -- {ask}"))["nodes"]
        return pod, node["info"]["node_id"]

    def test_a_chart_keeps_token_and_identity_and_serves_a_ddp_job_whose_pod_is_evicted(self):
        self.use("mesh")
        self.cluster.kubectl("create namespace mesh")
        self.cluster.kubectl("label namespace mesh pod-security.kubernetes.io/enforce=privileged")
        install = f"upgrade --install weightmesh {CHECKOUT}/deploy/helm/weightmesh --namespace mesh"
        install += f" --set image={image_of('weightmesh')},imagePullPolicy=Never"
        # Another test may have made the PriorityClass `weightmesh`.
        install += ",priorityClass.name=of-the-chart"
        self.addCleanup(self.remove_pods, "mesh")
        self.cluster.helm(install)
        token = self.get("secret/weightmesh-token")["data"]
        daemon, node_id = self.wait_for_daemon()
        self.cluster.helm(f"{install} --set daemonSet.extraArgs[0]=--log-format=json")
        self.assertEqual(self.wait_for_daemon(other_than=daemon)[1], node_id)
        self.assertEqual(self.get("secret/weightmesh-token")["data"], token)

        # The Job is in another namespace than the daemons.
        self.use("weightmesh")
        namespace = CHECKOUT / "deploy/kubernetes/daemonset/namespace.yaml"
        self.cluster.kubectl(f"apply --filename {namespace}")
        self.cluster.apply("ddp/job", with_the_hosts_pytorch)
        self.cluster.wait(lambda: len(self.pods("Running")) == 2, "two pods")
        before = self.pods("Running")
        self.wait_for_log(before[0], "epoch 1:")
        self.evict(before[1])
        self.cluster.wait(lambda: self.pods("Running").get(1, before[1]) != before[1], "a new pod")
        self.wait_for_log(self.pods("Running")[1], "rank 1 of 2 begins")
        self.cluster.wait(lambda: self.get("job/ddp")["status"].get("conditions"), "the end")
        after = self.pods("Succeeded")
        self.assertEqual(sorted(after), [0, 1], self.kubectl("get pods"))
        self.assertEqual(after[0], before[0])
        self.assertRegex(self.log(after[1]), "begins after epoch [1-9]")
        (accuracy,) = {last_accuracy(self.log(pod)) for pod in after.values()}
        self.assertGreater(accuracy, 90)

    def test_an_evicted_pod_and_a_killed_one_are_replaced_and_join_the_run(self):
        self.use("letters")
        self.cluster.apply("sidecar", slowly)
        self.create_token()
        before = self.wait_for_training("round 20/")
        self.evict(before[1])
        self.cluster.machine.run("pkill -KILL --full 'letter_traine[r].*--replica=2'")
        after = self.wait_for_end("letters")
        self.assertEqual([k for k in range(4) if after[k] != before[k]], [1, 2])
        for replica, pod in after.items():
            self.assert_has_learned(pod)
            self.assertEqual("round 10/" in self.log(pod), replica in (0, 3))

    def test_trainers_wait_for_the_daemon_of_their_node_and_outlive_it(self):
        self.use("weightmesh")
        self.cluster.apply("overlays/tcp")
        self.create_token()
        self.cluster.apply("trainers", slowly)
        before = self.wait_for_training("round 20/")
        self.assertNotIn("alone", "".join(map(self.log, before.values())))
        self.cluster.machine.run("pkill -KILL --exact weightmeshd")
        self.assertEqual(self.wait_for_end("letters"), before)
        for pod in before.values():
            self.assert_has_learned(pod)
            self.assertIn("the daemon is back", self.log(pod))
        topology = self.kubectl("exec ds/weightmesh -- weightmeshctl topology")
        self.assertIn("1 daemon, 4 replicas", topology)
        self.assert_only_port_forward_reads_the_page()

    def test_only_labelled_nodes_get_a_daemon_with_rdma_and_trainers_wait_for_one(self):
        self.use("weightmesh")
        self.cluster.apply("overlays/rdma")
        self.cluster.apply("trainers")
        self.wait_for_refusal("pod affinity rules")
        self.assertEqual(self.get("ds/weightmesh")["status"]["desiredNumberScheduled"], 0)
        self.kubectl("label nodes --all weightmesh/rdma=true")
        self.wait_for_refusal("Insufficient rdma/")  # this node has no card


if __name__ == "__main__":
    unittest.main()
