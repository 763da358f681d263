"""Cluster: a real one-node Kubernetes in a QEMU virtual machine, for testing the manifests.

The container images come from this host's podman, so the cluster needs no registry. The machine is
emulated and slow, which is why waits last up to PATIENCE_S seconds.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
import tarfile
from pathlib import Path
from typing import Any, Callable

import yaml

HERE = Path(__file__).resolve().parent
VM = HERE.parent / "vm"
sys.path.append(str(VM))
from virtual_machine import Process, VirtualMachine, wait_for  # noqa: E402

CHECKOUT = HERE.parents[1]
VERSION = re.search(r"weightmesh VERSION ([\d.]+)", (CHECKOUT / "CMakeLists.txt").read_text())[1]
PACKAGES = ("kubernetes-server=1.34", "kubernetes-client=1.34", "etcd", "coredns")
# Four pods with sidecars ask for four cores.
HARDWARE = ("-m", "10G", "-smp", "4", "-cpu", "Westmere")
PATIENCE_S = 1200
CLIENT_ENVIRONMENT = "GOMAXPROCS=1 HOME=/run KUBECONFIG=/run/cluster/kubeconfig"
HELM = CHECKOUT / "build/kubernetes/helm/bin/helm"  # check.sh installs it


def download(*words: str) -> Path:
    return Path(subprocess.check_output([VM / "download.sh", *words], text=True).strip())


def image_of(name: str) -> str:
    return f"localhost/{name}:{VERSION}"


def save_images(names: list[str], folder: Path) -> None:
    """Exports the images into `folder`, along with a pause image, the idle process of each pod."""
    pause = "localhost/weightmesh-pause:1"
    with tarfile.open(folder / "pause", "w") as archive:
        archive.add(download() / "bin/busybox", "sleep")
    entry = '--change=ENTRYPOINT ["/sleep", "inf"]'
    subprocess.check_output(["podman", "import", "--quiet", entry, folder / "pause", pause])
    for number, image in enumerate([pause, *map(image_of, names)]):
        subprocess.check_call(["podman", "save", "--quiet", "-o", folder / f"{number}.tar", image])
    subprocess.check_output(["podman", "image", "rm", pause])


class Cluster:
    def __init__(self, folder: Path) -> None:
        subprocess.check_call([HERE / "check.sh", "--install"])
        self._containerd = download("containerd", "containerd", "containernetworking-plugins")
        self._programs = self._containerd.parent / "kubernetes"
        if not (self._programs / "bin/kubelet").exists():
            options = ["--yes", "--quiet", "--override-channels", "--channel=conda-forge"]
            subprocess.check_call(
                ["micromamba", "create", *options, f"--prefix={self._programs}", *PACKAGES]
            )
        modules = "overlay", "bridge", "veth"
        self.machine = VirtualMachine(1, folder, modules, HARDWARE)

    def start(self, images: list[str]) -> None:
        save_images(images, self.machine.folder)
        self.machine.wait_for_boot()
        command = f"{HERE}/start_cluster.sh {self._containerd} {self._programs}"
        start = Process(self.machine, command)
        wait_for(start.ended, "the cluster's start", patience_s=PATIENCE_S)
        if start.wait() != 0:
            raise AssertionError(f"the cluster has not started:\n{start.output()}")
        self.wait(lambda: " Ready " in self.kubectl("get nodes"), "the node")

    def kubectl(self, words: str) -> str:
        return self.machine.run(self._kubectl_command(words))

    def start_kubectl(self, words: str) -> Process:
        return Process(self.machine, self._kubectl_command(words))

    def _kubectl_command(self, words: str) -> str:
        return f"{CLIENT_ENVIRONMENT} GOGC=off exec {self._programs}/bin/kubectl {words}"

    def helm(self, words: str) -> None:
        helm = Process(self.machine, f"{CLIENT_ENVIRONMENT} GOGC=400 exec {HELM} {words}")
        self.wait(helm.ended, "helm")
        if helm.wait() != 0:
            raise AssertionError(f"helm {words} failed:\n{helm.output()}")

    def get(self, words: str) -> Any:
        return json.loads(self.kubectl(f"get --output json {words}"))

    def wait(self, condition: Callable[[], object], what: str) -> None:
        try:
            wait_for(condition, what, pause_s=20, patience_s=PATIENCE_S)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.kubectl('get pods,events -A')}") from None

    def apply(self, kustomization: str, change: Callable[[Any], None] = lambda _: None) -> None:
        """Like `kubectl apply -k`, with the local images. `change` may edit each object."""
        text = self.kubectl(f"kustomize {CHECKOUT}/deploy/kubernetes/{kustomization}")
        text = re.sub(r"image: \S*/([a-z-]+)[@:]\S*", lambda m: f"image: {image_of(m[1])}", text)
        objects = list(yaml.safe_load_all(text.replace("PullPolicy: Always", "PullPolicy: Never")))
        for entry in objects:
            change(entry)
        (self.machine.folder / "objects.yaml").write_text(yaml.safe_dump_all(objects))
        self.kubectl("apply --filename /mnt/objects.yaml")
