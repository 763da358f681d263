# Snapshots in GPU memory: the daemons see all GPUs of their node, without taking one from the trainers.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: DaemonSet, name: weightmesh}
    patch: |
      apiVersion: apps/v1
      kind: DaemonSet
      metadata: {name: weightmesh}
      spec:
        template:
          spec:
            runtimeClassName: nvidia
            # NVIDIA's GPU Operator sets this label. Other nodes lack the runtime.
            nodeSelector: {nvidia.com/gpu.present: "true"}
            containers:
              - name: weightmeshd
                image: weightmesh-gpu
                env:
                  - {name: NVIDIA_VISIBLE_DEVICES, value: all}
                  - {name: NVIDIA_DRIVER_CAPABILITIES, value: "compute,utility"}
  - target: {kind: DaemonSet, name: weightmesh}
    patch: |
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: --gpu-snapshots=rdma}
