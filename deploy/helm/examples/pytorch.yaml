{{- $pod := dict "Values" .Values "name" "spirals" "container" "trainer" "image" "weightmesh-pytorch" "script" "spirals" }}
{{- $pod = set $pod "command" "[python3, /job/train.py]" }}
{{- $pod = set $pod "env" (dict "REPLICAS" "4" "CHECKPOINT" "/checkpoints/spirals.pt") }}
# Four replicas run train.py. They need no network: the daemon of their node has it.
apiVersion: batch/v1
kind: Job
metadata:
  name: spirals
spec:
  completions: 4
  parallelism: 4
  {{- include "weightmesh.jobPolicy" "trainer" | nindent 2 }}
  template:
    {{- include "weightmesh.pytorchPod" $pod | nindent 4 }}
