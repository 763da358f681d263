# deploy/helm/generate.py writes this file from the templates in deploy/helm.
# RDMA for the daemons. It is neither encrypted nor authenticated, so you must trust everybody on the RDMA network. In
# your own copy, replace the card `mlx5_0` and the resource `hca_shared_devices_a` with those of your nodes.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: DaemonSet, name: weightmesh}
    patch: |
      - {op: test, path: /spec/template/spec/containers/0/name, value: weightmeshd}
      - {op: test, path: /spec/template/spec/containers/0/args/3, value: '--http=$(HTTP_HOST):7475'}
      - {op: replace, path: /spec/template/spec/containers/0/args/3, value: '--http=$(POD_HOST):7475'}
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: --trusted-fabric}
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: --device=mlx5_0}
      - {op: add, path: /spec/template/spec/containers/0/resources/limits/rdma~1hca_shared_devices_a,
        value: 1}
  - target: {kind: DaemonSet, name: weightmesh}
    patch: |
      apiVersion: apps/v1
      kind: DaemonSet
      metadata:
        name: any
      spec:
        template:
          spec:
            hostNetwork: true
            dnsPolicy: ClusterFirstWithHostNet
            nodeSelector:
              weightmesh/rdma: 'true'
