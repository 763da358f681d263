# Two pods run an unchanged torchrun script.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata:
  name: ddp-trainjob
spec:
  runtimeRef: {name: weightmesh}
  trainer:
    image: weightmesh-pytorch
    numNodes: 2
    numProcPerNode: 1
    # Give the script in `args`. A `command` would replace `weightmesh run`.
    args: [/job/train.py]
  # This mounts the script. A script that is in the image needs no patch.
  runtimePatches:
    - manager: example.com/ddp
      trainingRuntimeSpec:
        template:
          spec:
            replicatedJobs:
              - name: node
                template:
                  spec:
                    template:
                      spec:
                        containers:
                          - name: node
                            volumeMounts:
                              - {name: script, mountPath: /job, readOnly: true}
                        volumes:
                          - name: script
                            configMap: {name: ddp-script}
