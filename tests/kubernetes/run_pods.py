"""Runs the pods of kustomizations without a cluster: each container by podman with the manifest's settings.

Usage: run_pods.py [--nodes N] [--ipv6] [--daemon-image IMAGE] KUSTOMIZATION...

For example: run_pods.py deploy/kubernetes/sidecar
             run_pods.py deploy/kubernetes/overlays/tcp deploy/kubernetes/trainers

Needs root, podman, kubectl, iproute2, iptables, PyYAML and the images of deploy/docker/build.sh. There is no
/dev/shm in the containers. Succeeds if every probe does, every job ends well, and its replicas have exchanged
weights.
"""

import argparse
import json
import pathlib
import re
import resource
import secrets
import shutil
import subprocess
import sys
import tempfile
import time

from manifests import expand, matches, pods_of, render
from pod_certificates import PodCertificates
from pod_network import PodNetwork, run

ROOT = pathlib.Path(__file__).resolve().parents[2]
VERSION = re.search(r"project\(weightmesh VERSION ([\d.]+)", (ROOT / "CMakeLists.txt").read_text())[1]

# Open files and processes of a container. What podman takes by default may be more than this machine allows.
LIMIT = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
PODMAN = ["podman", "--runtime=runc"]  # crun refuses some machines' cgroups


def local_image(image, daemon_image):
    """The image that build.sh has made here, for the registry's name of it."""
    name = image.split("@")[0].rsplit("/", 1)[-1]
    if name == "weightmesh" and daemon_image:
        return daemon_image
    return f"localhost/{name}:{VERSION}"


class Cluster:
    """The pods, their volumes and containers."""

    def __init__(self, objects, options):
        self.pods = pods_of(objects, options.nodes)
        self.options = options
        self.folder = pathlib.Path(tempfile.mkdtemp(prefix="weightmesh-pods-"))
        self.folder.chmod(0o755)
        self.containers = []
        self.certificates = PodCertificates(self.folder)
        self.network = PodNetwork(self.pods, options.ipv6)
        self.network.apply([entry for entry in objects if entry["kind"] == "NetworkPolicy"], self.pods)
        self.hosts = [f"{entry['metadata']['name']}:{pod.ip}" for entry in objects if entry["kind"] == "Service"
                      for pod in self.pods if matches(entry["spec"]["selector"], pod.labels)]

    def volume(self, pod, volume):
        """The folder of a volume, made as kubelet does."""
        if "hostPath" in volume:
            path = self.folder / f"node{pod.node}" / volume["hostPath"]["path"].lstrip("/")
            if volume["hostPath"]["type"] == "DirectoryOrCreate":
                path.mkdir(parents=True, exist_ok=True)
            return path
        if "csi" in volume:
            return self.certificates.volume(pod, volume["csi"])
        if "secret" in volume:
            return self.token(pod, volume["secret"])
        path = self.folder / pod.name / volume["name"]
        if not path.exists():
            path.mkdir(parents=True)
            path.chmod(0o777)
            group = pod.spec["securityContext"].get("fsGroup")
            if group is not None:
                shutil.chown(path, group=group)
                path.chmod(0o2777)
        return path

    def token(self, pod, secret):
        """The folder of the Secret that the manual tells users to create."""
        file = self.folder / secret["secretName"] / "token"
        if not file.exists():
            file.parent.mkdir()
            file.write_text(secrets.token_hex(32))
            shutil.chown(file, group=pod.spec["securityContext"]["fsGroup"])
            file.chmod(secret["defaultMode"])
        return file.parent

    def start(self, pod, container):
        """Starts a container in the background, and returns its name."""
        security = pod.security(container)
        environment = pod.environment(container)
        name = f"{pathlib.Path(self.folder).name}-{pod.name}-{container['name']}"
        groups = security.get("supplementalGroups", []) + [security[key] for key in ["fsGroup"] if key in security]
        volumes = {volume["name"]: volume for volume in pod.spec["volumes"]}
        command = [*PODMAN, "run", "--detach", "--pull=never", f"--name={name}", f"--hostname={pod.name}",
                   f"--network=ns:{pod.network}", "--ipc=none", "--read-only-tmpfs=false",
                   f"--ulimit=nofile={LIMIT}:{LIMIT}", f"--ulimit=nproc={LIMIT}:{LIMIT}",
                   f"--read-only={str(security['readOnlyRootFilesystem']).lower()}",
                   f"--user={security['runAsUser']}:{security['runAsGroup']}",
                   f"--memory={container['resources']['limits']['memory'].lower().rstrip('i')}"]
        command += [f"--group-add={group}" for group in groups]
        command += [f"--cap-drop={capability}" for capability in security["capabilities"]["drop"]]
        if not security["allowPrivilegeEscalation"]:
            command.append("--security-opt=no-new-privileges")
        command += [f"--env={key}={value}" for key, value in environment.items()]
        command += [f"--add-host={host}" for host in self.hosts]
        for mount in container["volumeMounts"]:
            mode = "ro" if mount.get("readOnly") else "rw"
            command.append(f"--volume={self.volume(pod, volumes[mount['name']])}:{mount['mountPath']}:{mode}")
        if "command" in container:
            command.append(f"--entrypoint={json.dumps(container['command'])}")
        self.containers.append(name)
        run(*command, local_image(container["image"], self.options.daemon_image),
            *[expand(argument, environment) for argument in container.get("args", [])])
        return name

    def probe(self, pod, container, kind, tries):
        """Makes the HTTP call of a probe until it succeeds."""
        probe = container[kind]["httpGet"]
        port = next(p["containerPort"] for p in container["ports"] if p["name"] == probe["port"])
        for _ in range(tries):
            status, text = self.network.get(pod, port, probe["path"])
            if 200 <= status < 400:
                return
            time.sleep(0.5)
        sys.exit(f"{pod.name}: {kind} {probe['path']} answers {status} {text}\n{self.logs()}")

    def start_pod(self, pod):
        """Starts the containers in the order of Kubernetes. Returns (daemons, trainers)."""
        daemons, trainers = [], []
        for container in pod.spec.get("initContainers", []):
            name = self.start(pod, container)
            if container.get("restartPolicy") == "Always":
                self.probe(pod, container, "startupProbe", tries=60)
                daemons.append((pod, container, name))
            elif run(*PODMAN, "wait", name) != "0":
                sys.exit(f"{name} failed\n{self.logs()}")
        for container in pod.spec["containers"]:
            name = self.start(pod, container)
            if "startupProbe" in container:
                self.probe(pod, container, "startupProbe", tries=60)
                daemons.append((pod, container, name))
            else:
                trainers.append(name)
        return daemons, trainers

    def logs(self):
        return "\n".join(f"--- {name}\n" + subprocess.run([*PODMAN, "logs", "--tail=15", name], text=True,
                                                         stdout=subprocess.PIPE, stderr=subprocess.STDOUT).stdout
                         for name in self.containers)

    def close(self):
        if self.containers:
            subprocess.run([*PODMAN, "rm", "--force", "--time=0", *self.containers], capture_output=True)
        self.network.close()
        shutil.rmtree(self.folder)


def arrived(daemon):
    """How many segments the replicas of a daemon have received, as `kubectl exec` would ask."""
    told = json.loads(run(*PODMAN, "exec", daemon, "weightmeshctl", "--output", "json", "stats"))
    return sum(int(row.get("count", 0)) for replica in told.get("replicas", []) for row in replica["pulls"]
               if row.get("outcome") == "OUTCOME_ARRIVED")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=2, help="nodes of the cluster [2]")
    parser.add_argument("--ipv6", action="store_true", help="the pods have only IPv6")
    parser.add_argument("--daemon-image", help="image of weightmeshd [that of build.sh]")
    parser.add_argument("kustomization", nargs="+")
    options = parser.parse_args()
    cluster = Cluster([entry for folder in options.kustomization for entry in render(folder)], options)
    try:
        daemons, trainers = [], []
        for pod in cluster.pods:
            started = cluster.start_pod(pod)
            daemons += started[0]
            trainers += started[1]
        for pod, container, _ in daemons:
            cluster.probe(pod, container, "readinessProbe", tries=20)
            cluster.probe(pod, container, "livenessProbe", tries=1)
            status, text = cluster.network.get_forwarded(pod, 7475, "/")
            if status != 200 and not pod.spec.get("hostNetwork"):
                sys.exit(f"{pod.name}: `kubectl port-forward` does not reach the page: {status} {text}")
        print(f"{len(daemons)} daemons are ready, {len(trainers)} trainers run")
        for name in trainers:
            if run(*PODMAN, "wait", name) != "0":
                sys.exit(f"{name} failed\n{cluster.logs()}")
            print(name.split("-", 3)[3], "|", run(*PODMAN, "logs", "--tail=1", name))
        segments = [arrived(name) for _, _, name in daemons]
        print("segments received, by daemon:", *segments)
        if trainers and not all(segments):
            sys.exit(f"a daemon has received nothing\n{cluster.logs()}")
        for _, _, name in daemons:
            run(*PODMAN, "stop", "--time=30", name)
            code = run(*PODMAN, "inspect", "--format={{.State.ExitCode}}", name)
            if code != "0":
                sys.exit(f"{name} ended with {code}\n{cluster.logs()}")
        print("all daemons ended in order")
    finally:
        cluster.close()


if __name__ == "__main__":
    main()
