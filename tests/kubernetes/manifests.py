"""Reads what `kubectl apply -k` would send, and makes pods of it as a cluster would."""

import copy
import pathlib
import re
import shutil
import subprocess
import tempfile
import uuid

import yaml

COMPLETION_INDEX = "batch.kubernetes.io/job-completion-index"


def render(folder):
    """The objects of a kustomization."""
    told = subprocess.run(["kubectl", "kustomize", folder], check=True, capture_output=True, text=True)
    return [entry for entry in yaml.safe_load_all(told.stdout) if entry]


def combine(folder, layout, *components):
    """The objects of a user's own kustomization, which adds components to one in `folder`."""
    with tempfile.TemporaryDirectory() as scratch:
        own = pathlib.Path(shutil.copytree(folder, f"{scratch}/kubernetes"), "own")
        own.mkdir()
        added = ", ".join(f"../{each}" for each in components)
        (own / "kustomization.yaml").write_text(f"resources: [../{layout}]\ncomponents: [{added}]\n")
        return render(own)


class Pod:
    """A pod: its template with the parts that only a cluster knows."""

    def __init__(self, name, node, template, annotations=None):
        self.name = name
        self.node = node
        self.labels = template["metadata"]["labels"]
        self.annotations = {**template["metadata"].get("annotations", {}), **(annotations or {})}
        self.spec = copy.deepcopy(template["spec"])
        self.ip = None

    def environment(self, container):
        """Its variables, with references to the pod and to earlier variables resolved."""
        values = {}
        for entry in container.get("env", []):
            if "valueFrom" in entry:
                values[entry["name"]] = self._field(entry["valueFrom"]["fieldRef"]["fieldPath"])
            else:
                values[entry["name"]] = expand(entry["value"], values)
        return values

    def _field(self, path):
        annotation = re.fullmatch(r"metadata\.annotations\['(.*)'\]", path)
        if annotation:
            return self.annotations[annotation[1]]
        label = re.fullmatch(r"metadata\.labels\['(.*)'\]", path)
        if label:
            return self.labels.get(label[1], "")
        return {"status.podIP": self.ip, "metadata.name": self.name}[path]

    def security(self, container):
        """The pod's security context with that of the container over it."""
        return {**self.spec.get("securityContext", {}), **container.get("securityContext", {})}


def expand(text, values):
    """Replaces $(NAME) as Kubernetes does."""
    return re.sub(r"\$\((\w+)\)", lambda found: values.get(found[1], found[0]), text)


def pods_of(objects, nodes):
    """One pod of a DaemonSet on each node; those of a job spread over the nodes."""
    pods = []
    for entry in objects:
        name, spec = entry["metadata"]["name"], entry.get("spec", {})
        if entry["kind"] == "DaemonSet":
            pods += [Pod(f"{name}-node{node}", node, spec["template"]) for node in range(nodes)]
        elif entry["kind"] == "Job":
            uid = str(uuid.uuid4())
            pods += [job_pod(entry, uid, index, index % nodes) for index in range(spec["completions"])]
    return pods


def job_pod(job, uid, index, node):
    """A pod of an indexed Job, with the labels and the variable that the Job's controller adds."""
    name = job["metadata"]["name"]
    pod = Pod(f"{name}-{index}", node, job["spec"]["template"], {COMPLETION_INDEX: str(index)})
    pod.labels = {**pod.labels, "batch.kubernetes.io/job-name": name, "batch.kubernetes.io/controller-uid": uid}
    for container in pod.spec["containers"]:
        container.setdefault("env", []).append({"name": "JOB_COMPLETION_INDEX", "value": str(index)})
    return pod


def matches(selector, labels):
    """Whether a map of labels, or the matchLabels of a selector, selects these labels."""
    wanted = selector.get("matchLabels", {}) if "matchLabels" in selector or not selector else selector
    return all(labels.get(key) == value for key, value in wanted.items())
