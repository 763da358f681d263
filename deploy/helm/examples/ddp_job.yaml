# Two pods run an unchanged torchrun script. They need no network: the daemon of their node has it.
apiVersion: batch/v1
kind: Job
metadata:
  name: ddp
spec:
  {{- include "ddp.job" . | nindent 2 }}
