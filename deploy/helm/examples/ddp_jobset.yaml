# Two pods run an unchanged torchrun script. They need no network: the daemon of their node has it.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: ddp-jobset
spec:
  # There is no failurePolicy, because the Job replaces a single pod while the others keep their state.
  replicatedJobs:
    - name: node
      replicas: 1  # each further Job would train a model of its own
      template:
        spec:
          {{- include "ddp.job" . | nindent 10 }}
