{{- if .Values.kubeflow.enabled }}
{{- $command := include "weightmesh.ddpCommand" .Values.kubeflow.maxRestarts }}
{{- $pod := dict "Values" .Values "name" "weightmesh-trainjob" "container" "node" "image" .Values.kubeflow.image "command" $command }}
# Runs the script in a TrainJob's `args` as torchrun would, beside the daemons of the nodes.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: ClusterTrainingRuntime
metadata:
  name: weightmesh
spec:
  # With this policy Kubeflow sets PET_NNODES, PET_NPROC_PER_NODE and PET_NODE_RANK, which `weightmesh run` reads.
  mlPolicy:
    numNodes: 1
    torch: {}
  template:
    spec:
      replicatedJobs:
        - name: node
          replicas: 1
          template:
            metadata:
              labels: {trainer.kubeflow.org/trainjob-ancestor-step: trainer}
            spec:
              {{- include "weightmesh.jobPolicy" "node" | nindent 14 }}
              template:
                {{- include "weightmesh.pytorchPod" $pod | nindent 16 }}
{{- end }}
