# deploy/helm/generate.py writes this file from the templates in deploy/helm.
# Snapshots in GPU memory, for GPUDirect. List it after the component `rdma`, and before `images`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: DaemonSet, name: weightmesh}
    patch: |
      - {op: test, path: /spec/template/spec/initContainers/0/name, value: folder}
      - {op: replace, path: /spec/template/spec/initContainers/0/image, value: weightmesh-gpu}
      - {op: test, path: /spec/template/spec/containers/0/name, value: weightmeshd}
      - {op: replace, path: /spec/template/spec/containers/0/image, value: weightmesh-gpu}
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: --gpu-snapshots=rdma}
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: {name: NVIDIA_VISIBLE_DEVICES, value: all}
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: {name: NVIDIA_DRIVER_CAPABILITIES, value: 'compute,utility'}
  - target: {kind: DaemonSet, name: weightmesh}
    patch: |
      apiVersion: apps/v1
      kind: DaemonSet
      metadata:
        name: any
      spec:
        template:
          spec:
            runtimeClassName: nvidia
            nodeSelector:
              nvidia.com/gpu.present: 'true'
