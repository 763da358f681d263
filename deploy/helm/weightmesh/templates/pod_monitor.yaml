{{- with .Values.metrics.podMonitor }}
{{- if .enabled }}
# Each daemon reports only its own replicas and links, so Prometheus scrapes all of them.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: weightmesh
  namespace: {{ quote $.Release.Namespace }}
  labels: {{ toJson .labels }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: weightmesh}
  podMetricsEndpoints:
    - port: http
      path: /metrics
      interval: {{ .interval }}
      relabelings:
        # The alerts name the instance. For a node's daemon that is the node, and not the address of its present pod.
        - sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component, __meta_kubernetes_pod_node_name]
          regex: node-daemon;(.+)
          targetLabel: instance
{{- end }}
{{- end }}
