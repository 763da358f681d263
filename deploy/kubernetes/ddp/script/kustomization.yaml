# What the three examples share: the script, and the name of an image that ../../pytorch/Containerfile has made.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
configMapGenerator:
  # Kustomize could not write a name with a hash into a JobSet or a TrainJob.
  - {name: ddp-script, files: [train.py], options: {disableNameSuffixHash: true}}
images:
  - {name: weightmesh-pytorch, newName: registry.example.com/team/weightmesh-pytorch, newTag: "1"}
