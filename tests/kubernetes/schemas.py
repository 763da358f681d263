"""Checks an object against the schema of Kubernetes, Kubeflow Trainer, JobSet or Prometheus."""

from __future__ import annotations

import functools
import json
from collections.abc import Iterator, Sequence
from typing import Any

import kubernetes_validate
from cloudcoil.models.prometheus_operator import v1 as prometheus
from kubeflow_trainer_api import models as kubeflow

# Kubeflow's package has JobSet's models, too, because a runtime contains a JobSet.
_KUBEFLOW_PREFIXES = {
    "trainer.kubeflow.org/v1alpha1": "TrainerV1alpha1",
    "jobset.x-k8s.io/v1alpha2": "JobsetV1alpha2",
}


def schema_faults(entry: Any, versions: Sequence[str]) -> list[str]:
    """`versions` are those of Kubernetes. cert-manager's objects have no schema here."""
    faults = _faults(json.dumps(entry), tuple(versions))
    return [f"{entry['kind']} {entry['metadata']['name']}: {fault}" for fault in faults]


@functools.cache  # most objects occur in many kustomizations
def _faults(text: str, versions: tuple[str, ...]) -> list[str]:
    entry = json.loads(text)
    api, kind = entry["apiVersion"], entry["kind"]
    try:
        if api in _KUBEFLOW_PREFIXES:
            model = getattr(kubeflow, _KUBEFLOW_PREFIXES[api] + kind).from_dict(entry)
            return list(_lost_fields(entry, model.to_dict()))
        if api == "monitoring.coreos.com/v1":
            model = getattr(prometheus, kind).model_validate(entry)
            known = model.model_dump(mode="json", by_alias=True, exclude_unset=True)
            return list(_lost_fields(entry, known))
        if api != "cert-manager.io/v1":
            for version in versions:
                kubernetes_validate.validate(entry, version, strict=True)
    except kubernetes_validate.ValidationError as fault:
        return [f"Kubernetes {version}: {fault.message}"]
    except ValueError as fault:
        return [str(fault)]
    return []


def _lost_fields(given: Any, known: Any, path: str = "") -> Iterator[str]:
    """The models drop an unknown field in silence, so this looks for what they have not kept."""
    if isinstance(given, dict) and isinstance(known, dict):
        for key, value in given.items():
            yield from _lost_fields(value, known.get(key), f"{path}.{key}")
    elif isinstance(given, list) and isinstance(known, list) and len(given) == len(known):
        for index, pair in enumerate(zip(given, known)):
            yield from _lost_fields(*pair, f"{path}[{index}]")
    elif given != known:
        yield f"the schema has no place for {path}"
