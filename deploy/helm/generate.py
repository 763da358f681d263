"""Writes the plain manifests of deploy/kubernetes from the Helm chart. It needs helm and PyYAML.

Usage: generate.py

A *manifest* is the output of one template, which is either the chart's or one from examples/. The
examples share the chart's named templates, but are no part of a release. A kustomize *component*
is the difference that one setting makes to the DaemonSet and to the sidecar.
"""

from __future__ import annotations

import importlib
import json
import shutil
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

yaml = importlib.import_module("yaml")  # it comes without type annotations

HERE = Path(__file__).resolve().parent
CHART = HERE / "weightmesh"
PLAIN = HERE.parent / "kubernetes"
HEADER = "# deploy/helm/generate.py writes this file from the templates in deploy/helm.\n"
# Kustomize replaces the images' names. A token must never be in a file of the repository.
PLAIN_SETTINGS = "image=weightmesh", "token.create=false", "kubeflow.image=weightmesh-pytorch"
# The file that each template becomes.
MANIFESTS = {
    "daemonset.yaml": "daemonset/daemonset.yaml",
    "priority.yaml": "daemonset/priority.yaml",
    "service.yaml": "mesh/service.yaml",
    "network_policy.yaml": "mesh/network_policy.yaml",
    "sidecar.yaml": "sidecar/job.yaml",
    "trainers.yaml": "trainers/job.yaml",
    "pytorch.yaml": "pytorch/job.yaml",
    "ddp_job.yaml": "ddp/job/job.yaml",
    "ddp_jobset.yaml": "ddp/jobset/jobset.yaml",
    "kubeflow.yaml": "ddp/runtime/runtime.yaml",
}
# A cert-manager Issuer serves only its own namespace, so new objects go where the daemons are.
INTO_THE_DAEMONS_NAMESPACE = """\
replacements:
  - source: {kind: Service, name: weightmesh, fieldPath: metadata.namespace}
    targets:
      - {select: {group: cert-manager.io}, fieldPaths: [metadata.namespace]}
"""


class Component(NamedTuple):
    """A folder of deploy/kubernetes that applies `settings` on top of the settings `after`."""

    about: str
    settings: tuple[str, ...]
    after: tuple[str, ...] = ()
    fits_sidecar: bool = True


COMPONENTS = {
    "tls": Component(
        "Certificates from cert-manager in place of the token. Its csi-driver gives each pod a "
        "certificate of its own, and renews it.",
        ("certManager.enabled=true",),
    ),
    "ipv6": Component("For pods whose first address is IPv6.", ("ipv6=true",)),
    "sites": Component(
        "Makes each zone a site. Kubernetes 1.35 and newer copy the zone's label from the node to "
        "its pods. A pod without that label names no site.",
        ("sites=true",),
    ),
    "metrics": Component(
        "Lets Prometheus scrape the daemons. HTTP has no authentication, so every pod that reaches "
        "port 7475 can then read the metrics and the page. Where network policies apply, those are "
        "the pods of the namespace `monitoring`.",
        ("metrics.enabled=true",),
    ),
    "rdma": Component(
        "RDMA for the daemons. It is neither encrypted nor authenticated, so you must trust "
        "everybody on the RDMA network. In your own copy, replace the card `mlx5_0` and the "
        "resource `hca_shared_devices_a` with those of your nodes.",
        ("rdma.enabled=true",),
        fits_sidecar=False,
    ),
    "gpu": Component(
        "Snapshots in GPU memory, for GPUDirect. List it after the component `rdma`, and before "
        "`images`.",
        ("gpu.enabled=true", "image=weightmesh-gpu"),
        after=("rdma.enabled=true",),
        fits_sidecar=False,
    ),
}


def render(*settings: str) -> dict[str, str]:
    """Returns the output of each template that has any, the examples included."""
    with tempfile.TemporaryDirectory() as scratch:
        chart = Path(shutil.copytree(CHART, f"{scratch}/chart"))
        shutil.copytree(HERE / "examples", chart / "templates", dirs_exist_ok=True)
        options = [f"--set={each}" for each in (*PLAIN_SETTINGS, *settings)]
        command = "helm", "template", "weightmesh", str(chart), "--namespace=weightmesh", *options
        output = subprocess.check_output(command, text=True)
    documents: dict[str, list[str]] = {}
    for document in output.split("---\n# Source: weightmesh/templates/")[1:]:
        name, _, text = document.partition("\n")
        documents.setdefault(name, []).append(text.strip() + "\n")
    return {name: "---\n".join(texts) for name, texts in documents.items()}


def merge_patch(old: dict[str, Any], new: dict[str, Any]) -> dict[str, Any]:
    """The changes to maps and volumes. A merge keeps what others have added there."""
    patch: dict[str, Any] = dict.fromkeys(sorted(old.keys() - new.keys()))
    for key, value in new.items():
        if key == "volumes" and value != old[key]:
            changed = [(before, after) for before, after in zip(old[key], value) if before != after]
            patch[key] = [{"name": x["name"], **merge_patch(x, y)} for x, y in changed]
        elif isinstance(old.get(key), dict):
            if inner := merge_patch(old[key], value):
                patch[key] = inner
        elif value != old.get(key) and not isinstance(old.get(key), list):
            patch[key] = value
    return patch


def list_patch(old: Any, new: Any, path: str, in_list: bool = False) -> Iterator[dict[str, Any]]:
    """The changes in other lists, as JSON Patch. A merge would replace `args` or reorder `env`."""
    if old == new or path.endswith("/volumes"):
        return
    if isinstance(old, list):
        if len(new) < len(old):
            raise ValueError(f"a setting removes an item of {path}, which no component can do")
        for index, (before, after) in enumerate(zip(old, new)):
            # The test makes kustomize fail if a user's copy has something else in this place.
            if before != after and isinstance(before, dict):
                yield {"op": "test", "path": f"{path}/{index}/name", "value": before["name"]}
            elif before != after:
                yield {"op": "test", "path": f"{path}/{index}", "value": before}
            yield from list_patch(before, after, f"{path}/{index}", in_list=True)
        yield from ({"op": "add", "path": f"{path}/-", "value": each} for each in new[len(old) :])
    elif isinstance(old, dict):
        for key in {**old, **new}:
            inner = f"{path}/{key.replace('/', '~1')}"
            if key in old and key in new:
                yield from list_patch(old[key], new[key], inner, in_list)
            elif in_list and key in new:
                yield {"op": "add", "path": inner, "value": new[key]}
            elif in_list:
                yield {"op": "remove", "path": inner}
    elif in_list:
        yield {"op": "replace", "path": path, "value": new}


def patches(old_text: str, new_text: str, target: str) -> Iterator[str]:
    """The entries of a kustomization's `patches` that turn one manifest into the other."""
    old, new = yaml.safe_load(old_text), yaml.safe_load(new_text)
    texts = []
    if operations := list(list_patch(old, new, "")):
        texts.append(yaml.safe_dump(operations, sort_keys=False, default_flow_style=None))
    if merged := merge_patch(old, new):
        head = {"apiVersion": old["apiVersion"], "kind": old["kind"], "metadata": {"name": "any"}}
        texts.append(yaml.safe_dump({**head, **merged}, sort_keys=False))
    for text in texts:
        yield f"  - target: {{{target}}}\n    patch: |\n{textwrap.indent(text, ' ' * 6)}"


def component_files(component: Component, plain: dict[str, str]) -> dict[str, str]:
    old = render(*component.after) if component.after else plain
    new = render(*component.after, *component.settings)
    files = {name: new[name] for name in sorted(new.keys() - old.keys())}
    text = textwrap.fill(component.about, 120, initial_indent="# ", subsequent_indent="# ")
    text += "\napiVersion: kustomize.config.k8s.io/v1alpha1\nkind: Component\n"
    if files:
        text += f"resources: {json.dumps(list(files))}\n{INTO_THE_DAEMONS_NAMESPACE}"
    text += "patches:\n"
    targets = {"daemonset.yaml": "kind: DaemonSet, name: weightmesh"}
    if component.fits_sidecar:
        targets["sidecar.yaml"] = "kind: Job"
    for template, target in targets.items():
        text += "".join(patches(old[template], new[template], target))
    return {**files, "kustomization.yaml": text}


def plain_files() -> dict[Path, str]:
    """Returns the text that each generated file must have."""
    plain, with_kubeflow = render(), render("kubeflow.enabled=true")
    files = {PLAIN / file: with_kubeflow[template] for template, file in MANIFESTS.items()}
    for folder, component in COMPONENTS.items():
        for name, text in component_files(component, plain).items():
            files[PLAIN / folder / name] = text
    return {file: HEADER + text for file, text in files.items()}


def main() -> None:
    if sys.argv[1:]:
        sys.exit(__doc__)
    if not shutil.which("helm"):
        sys.exit("helm is missing: run `tests/kubernetes/check.sh --generate`, which installs it")
    for file, text in plain_files().items():
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
