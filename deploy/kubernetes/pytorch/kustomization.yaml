# An example job in PyTorch, for clusters where the DaemonSet runs. Containerfile makes its image.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: weightmesh
resources: [job.yaml]
configMapGenerator:
  - {name: spirals, files: [train.py]}
images:
  - {name: weightmesh-pytorch, newName: registry.example.com/team/weightmesh-pytorch, newTag: "1"}
