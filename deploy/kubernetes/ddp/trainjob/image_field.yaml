# Tells kustomize where a TrainJob names its image.
images:
  - {kind: TrainJob, path: spec/trainer/image}
