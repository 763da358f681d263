{{- if .Values.dashboards.grafana.enabled }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: weightmesh-dashboard
  namespace: {{ quote .Release.Namespace }}
  labels: {{ toJson .Values.dashboards.grafana.labels }}
data:
  weightmesh.json: |
    {{- .Files.Get "files/dashboard.json" | nindent 4 }}
{{- end }}
