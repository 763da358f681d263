{{- if and .Values.daemonSet.enabled .Values.priorityClass.create }}
# Trainers need the daemon of their node. So the daemon is scheduled before them, and evicted after them.
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: {{ quote .Values.priorityClass.name }}
value: 1000000
preemptionPolicy: Never  # on a full node the daemon waits, and ends no running job
{{- end }}
