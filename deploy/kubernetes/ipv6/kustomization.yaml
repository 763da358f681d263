# For pods whose first address is IPv6. Such an address needs brackets before a port.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: DaemonSet}
    patch: |
      apiVersion: apps/v1
      kind: DaemonSet
      metadata: {name: any}
      spec:
        template:
          spec:
            containers:
              - name: weightmeshd
                env:
                  - name: POD_IP  # stays first, because the next variable uses it
                  - name: POD_HOST
                    value: "[$(POD_IP)]"
                  - name: HTTP_HOST
                    value: "[::]"
  - target: {kind: Job}
    patch: |
      apiVersion: batch/v1
      kind: Job
      metadata: {name: any}
      spec:
        template:
          spec:
            initContainers:
              - name: weightmeshd
                env:
                  - name: POD_IP  # stays first, because the next variable uses it
                  - name: POD_HOST
                    value: "[$(POD_IP)]"
                  - name: HTTP_HOST
                    value: "[::]"
