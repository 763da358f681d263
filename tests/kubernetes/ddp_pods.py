"""DdpPods: the base class of tests that run the pods of deploy/kubernetes/ddp without a cluster.

Each pod is a real `weightmesh run` beside a daemon of its own. It has the command and the
variables that the manifest and its controllers give it, and its volumes are folders of this host.
"""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1] / "python"))
os.environ["PATH"] += os.pathsep + os.path.dirname(sys.executable)  # pip has put kubectl there

from daemons import CHECKOUT, DaemonTest  # noqa: E402

from controllers import jobs_of  # noqa: E402
from launcher.launches import Launch, eventually  # noqa: E402
from machine import needs  # noqa: E402
from manifests import Pod, expand, pods_of, render  # noqa: E402

EXAMPLES = CHECKOUT / "deploy/kubernetes/ddp"
# What the image would provide.
IMAGE = {
    "PATH": os.environ["PATH"],
    "PYTHONPATH": str(CHECKOUT / "client/python"),
    "PYTHONDONTWRITEBYTECODE": "1",
    "WEIGHTMESH_LIBRARY": os.environ["WEIGHTMESH_LIBRARY"],
}


@needs("program:kubectl")
class DdpPods(DaemonTest):
    def setUp(self) -> None:
        first = self.start_daemon()
        self.daemons = first, self.start_daemon(f"--seed={first.address}")
        self.folders: dict[int, dict[str, Path]] = {}  # each node's latest volumes, by mount path

    def read(self, *examples: str) -> list[Pod]:
        """Returns the pods, and sets `script`, which a test may change before it starts them."""
        objects = [entry for each in examples for entry in render(EXAMPLES / each)]
        (script,) = (entry for entry in objects if entry["kind"] == "ConfigMap")
        self.config_map, self.script = script["metadata"]["name"], script["data"]["train.py"]
        return pods_of(jobs_of(objects), nodes=2)

    def volume(self, pod: Pod, volume: Any) -> Path:
        if "hostPath" in volume:
            node = Path(self.daemons[pod.node].socket).parent
            return node / Path(volume["hostPath"]["path"]).relative_to("/run/weightmesh")
        folder = self.new_folder()
        if "configMap" in volume:
            self.assertEqual(volume["configMap"]["name"], self.config_map)
            (folder / "train.py").write_text(self.script)
        return folder

    def start(self, pod: Pod, **variables: str) -> Launch:
        """Starts the pod's container, with new and empty volumes."""
        (container,) = pod.spec["containers"]
        volumes = {each["name"]: self.volume(pod, each) for each in pod.spec["volumes"]}
        folders = {each["mountPath"]: volumes[each["name"]] for each in container["volumeMounts"]}
        self.folders[pod.node] = folders

        def mounted(text: str) -> str:
            paths = f"(?:^|(?<==))({'|'.join(folders)})(?=/|$)"
            return re.sub(paths, lambda found: str(folders[found[1]]), text)

        given = pod.environment(container)
        program, *words = (expand(x, given) for x in container["command"] + container["args"])
        environment = {**IMAGE, **{name: mounted(text) for name, text in given.items()}}
        launch = Launch(
            self.new_folder(),
            [sys.executable, "-m", program, *map(mounted, words)],
            env={**environment, **variables},
            cwd=folders[container["workingDir"]],
        )
        self.addCleanup(launch.kill)
        return launch

    def await_output(self, launch: Launch, text: str) -> None:
        eventually(lambda: text in launch.output() or launch.process.poll(), launch.__str__)
        self.assertIn(text, launch.output(), launch)
