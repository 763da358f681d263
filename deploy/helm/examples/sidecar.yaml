# Four replicas train a small classifier. For a job of your own, replace the container `trainer`, and keep
# the init container `weightmeshd`, the volumes and the labels.
apiVersion: batch/v1
kind: Job
metadata:
  name: letters
spec:
  completions: 4
  parallelism: 4
  {{- include "weightmesh.jobPolicy" "trainer" | nindent 2 }}
  template:
    metadata:
      {{- include "weightmesh.daemonMetadata" (dict "Values" .Values "component" "sidecar") | nindent 6 }}
    spec:
      restartPolicy: Never
      {{- include "weightmesh.daemonPod" . | nindent 6 }}
      initContainers:
        - {{ include "weightmesh.daemon" . | indent 10 | trim }}
          # With this policy, Kubernetes 1.29 and newer run the daemon beside the trainer, and end it after that.
          restartPolicy: Always
          resources:
            requests: {cpu: 500m, memory: 256Mi}
            limits: {cpu: "2", memory: 1Gi}
      containers:
        - {{ include "letters.trainer" . | indent 10 | trim }}
            - {name: attach, mountPath: /run/weightmesh, readOnly: true}
      volumes:
        - name: attach
          emptyDir: {sizeLimit: 1Mi}
        - name: state
          emptyDir: {sizeLimit: 16Mi}
        {{- include "weightmesh.tlsVolume" . | nindent 8 }}
        {{- include "letters.volume" . | nindent 8 }}
