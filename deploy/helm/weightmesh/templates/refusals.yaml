{{/* Refuses settings that contradict each other. values.schema.json checks each setting by itself. */}}
{{- with .Values }}
{{- if and .daemonSet.enabled (not .image) }}
{{- fail "image is missing. Push the daemon's image with `deploy/docker/build.sh --push REGISTRY`, and pass --set image=REGISTRY/weightmesh:VERSION" }}
{{- end }}
{{- if and (not .daemonSet.enabled) (or .rdma.enabled .gpu.enabled .kubeflow.enabled) }}
{{- fail "rdma, gpu and kubeflow need a daemon on each node. Turn them off, or set daemonSet.enabled=true" }}
{{- end }}
{{- if and .gpu.enabled (eq .gpu.snapshots "rdma") (not .rdma.enabled) }}
{{- fail "gpu.enabled is for GPUDirect, which needs rdma.enabled=true. Training on GPUs needs neither. To use GPU snapshots over TCP, set gpu.snapshots=any-network" }}
{{- end }}
{{- if and .metrics.podMonitor.enabled (not .metrics.enabled) }}
{{- fail "the PodMonitor would get no metrics, because the daemons' HTTP port is closed. Set metrics.enabled=true, which lets every pod that reaches the port read the metrics and the page" }}
{{- end }}
{{- if and .metrics.enabled .networkPolicy.enabled (not .metrics.from) }}
{{- fail "metrics.from is empty, so the network policy would keep Prometheus out. List its pods there" }}
{{- end }}
{{- if and .dashboards.viewers (not .certManager.enabled) }}
{{- fail "dashboards.viewers needs certManager.enabled=true. With a token, make a viewer's certificate by `weightmeshctl certificates new FOLDER --secret-file TOKEN_FILE --viewer NAME`" }}
{{- end }}
{{- if and .kubeflow.enabled (not .kubeflow.image) }}
{{- fail "kubeflow.image is missing. Name an image that has PyTorch and weightmesh's Python package; deploy/kubernetes/pytorch/Containerfile makes one" }}
{{- end }}
{{- end }}
