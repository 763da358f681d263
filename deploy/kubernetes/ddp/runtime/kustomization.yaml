# The runtime for Kubeflow's TrainJobs, for clusters without the Helm chart. All namespaces share it.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [runtime.yaml]
images:
  - {name: weightmesh-pytorch, newName: registry.example.com/team/weightmesh-pytorch, newTag: "1"}
