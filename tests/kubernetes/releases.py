"""Renders the Helm chart as `helm install` would, without a cluster."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Any

import yaml

CHECKOUT = Path(__file__).resolve().parents[2]
CHART = CHECKOUT / "deploy/helm/weightmesh"
IMAGE = "--set=image=registry.example.com/weightmesh@sha256:" + "0" * 64
DASHBOARD_PODS = "dashboards.from[0].namespaceSelector.matchLabels.team=tools"
# Options that turn on every part of the chart.
EVERYTHING = (
    "--set=certManager.enabled=true,ipv6=true,sites=true,rdma.enabled=true,gpu.enabled=true",
    "--set=metrics.enabled=true,metrics.podMonitor.enabled=true,metrics.alerts.enabled=true",
    "--set=metrics.podMonitor.labels.release=prometheus,metrics.alerts.labels.release=prometheus",
    f"--set=dashboards.grafana.enabled=true,dashboards.viewers={{board}},{DASHBOARD_PODS}",
    "--set=kubeflow.enabled=true,kubeflow.image=registry.example.com/pytorch:1",
    "--set=imagePullSecrets[0].name=registry,daemonSet.nodeSelector.pool=training",
    "--set=daemonSet.extraArgs={--log-format=json},rdma.devices={mlx5_0:1,mlx5_1:1}",
    "--set=daemonSet.extraEnv[0].name=UCX_LOG_LEVEL,daemonSet.extraEnv[0].value=info",
)


class Refused(Exception):
    """Helm has failed. The text is its output."""


def helm(*words: str | Path) -> str:
    done = subprocess.run(["helm", *words], capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise Refused(done.stdout + done.stderr)
    return done.stdout


def template(*options: str, chart: Path = CHART) -> list[Any]:
    """The objects of the release `mesh`. Later options override the image and the namespace."""
    text = helm("template", "mesh", chart, "--namespace=weightmesh", IMAGE, *options)
    return [entry for entry in yaml.safe_load_all(text) if entry]
