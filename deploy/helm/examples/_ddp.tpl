{{/* The spec of a Job that runs a torchrun script. The plain Job and the JobSet both use it. */}}
{{- define "ddp.job" -}}
{{- $pod := dict "Values" .Values "name" "ddp" "container" "trainer" "image" "weightmesh-pytorch" "script" "ddp-script" }}
{{- $pod = set $pod "command" (include "weightmesh.ddpCommand" 3) }}
{{- $pod = set $pod "args" "[--nnodes=2, --nproc-per-node=1, /job/train.py]" -}}
# These two numbers must equal --nnodes. Each pod takes its index as its node rank.
completions: 2
parallelism: 2
{{ include "weightmesh.jobPolicy" "trainer" }}
template:
  {{- include "weightmesh.pytorchPod" $pod | nindent 2 }}
{{- end }}
