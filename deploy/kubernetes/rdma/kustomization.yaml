# RDMA for the daemons. It is neither encrypted nor authenticated, so you must trust everybody on the RDMA network.
# Two names below must be those of your nodes: the card `mlx5_0`, and the resource
# `rdma/hca_shared_devices_a`, which is from the example of NVIDIA's k8s-rdma-shared-dev-plugin.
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
            # On a node without the resource a pod never starts, and that would stop every update.
            nodeSelector: {weightmesh/rdma: "true"}
            # The addresses of an RDMA device belong to the node's network.
            hostNetwork: true
            dnsPolicy: ClusterFirstWithHostNet
            containers:
              - name: weightmeshd
                resources:
                  limits: {rdma/hca_shared_devices_a: 1}
  # A node may have public addresses, too. So HTTP listens only on its address in the cluster.
  - target: {kind: DaemonSet, name: weightmesh}
    patch: |
      - {op: test, path: /spec/template/spec/containers/0/args/3, value: "--http=$(HTTP_HOST):7475"}
      - {op: replace, path: /spec/template/spec/containers/0/args/3, value: "--http=$(POD_HOST):7475"}
  # Without --device the daemon takes the card that has the node's address, which often has no RDMA.
  - target: {kind: DaemonSet, name: weightmesh}
    patch: |
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: --trusted-fabric}
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: --device=mlx5_0}
