# Four replicas train a small classifier. They need no network: the daemon of their node has it.
apiVersion: batch/v1
kind: Job
metadata:
  name: letters
spec:
  completions: 4
  parallelism: 4
  {{- include "weightmesh.jobPolicy" "trainer" | nindent 2 }}
  template:
    {{- include "weightmesh.podBesideDaemon" "letters" | nindent 4 }}
      containers:
        - {{ include "letters.trainer" . | indent 10 | trim }}
            {{- include "weightmesh.daemonMounts" . | nindent 12 }}
      volumes:
        {{- include "weightmesh.daemonVolumes" . | nindent 8 }}
        {{- include "letters.volume" . | nindent 8 }}
