{{/* The example trainer in C++, which both layouts run. */}}

{{/* The container. It ends in the list of its mounts, to which the caller adds the daemon's socket. */}}
{{- define "letters.trainer" -}}
name: trainer
image: weightmesh-trainer
imagePullPolicy: Always
args:
  - --run-id=letters
  - --replica=$(REPLICA)
  - --replicas=4
  - --count-steps
  - --outlive-drain
  - --start-timeout-ms=600000
  - --checkpoint=/checkpoints/letters.checkpoint
env:
  - name: REPLICA
    valueFrom: {fieldRef: {fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"}}
securityContext:
  {{- include "weightmesh.containerSecurity" . | nindent 2 }}
resources:
  requests: {cpu: 500m, memory: 256Mi}
  limits: {cpu: "1", memory: 512Mi}
volumeMounts:
  - {name: checkpoints, mountPath: /checkpoints}
{{- end }}

{{- define "letters.volume" -}}
# `weightmeshctl stop` saves here. To resume from that, name a persistentVolumeClaim that is ReadWriteMany.
- name: checkpoints
  emptyDir: {sizeLimit: 16Mi}
{{- end }}
