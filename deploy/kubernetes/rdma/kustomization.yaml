# RDMA for the daemons. `rdma/hca_shared_devices_a` is the name in the example of NVIDIA's
# k8s-rdma-shared-dev-plugin: write the name that your nodes offer.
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
