{{- if .Values.networkPolicy.enabled }}
# Only the pods that are listed here reach the pods of a mesh.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: weightmesh
  namespace: {{ quote .Release.Namespace }}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/part-of: weightmesh}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: weightmesh}
      ports:
        - {port: 7473}  # calls and weights between daemons
    {{- /* A rule with an empty `from` would admit everybody. */}}
    {{- with .Values.metrics.from }}
    - from:
        {{- toYaml . | nindent 8 }}
      ports:
        - {port: 7475}  # the metrics and the page, if they are open
    {{- end }}
    {{- with .Values.dashboards.from }}
    - from:
        {{- toYaml . | nindent 8 }}
      ports:
        - {port: 7473}  # the gRPC API, for callers with a certificate
    {{- end }}
{{- end }}
