# deploy/helm/generate.py writes this file from the templates in deploy/helm.
# Lets Prometheus scrape the daemons. HTTP has no authentication, so every pod that reaches port 7475 can then read the
# metrics and the page. Where network policies apply, those are the pods of the namespace `monitoring`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: DaemonSet, name: weightmesh}
    patch: |
      - {op: test, path: /spec/template/spec/containers/0/name, value: weightmeshd}
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: --insecure-http}
  - target: {kind: DaemonSet, name: weightmesh}
    patch: |
      apiVersion: apps/v1
      kind: DaemonSet
      metadata:
        name: any
      spec:
        template:
          metadata:
            annotations:
              prometheus.io/scrape: 'true'
              prometheus.io/port: '7475'
  - target: {kind: Job}
    patch: |
      - {op: test, path: /spec/template/spec/initContainers/0/name, value: weightmeshd}
      - {op: add, path: /spec/template/spec/initContainers/0/args/-, value: --insecure-http}
  - target: {kind: Job}
    patch: |
      apiVersion: batch/v1
      kind: Job
      metadata:
        name: any
      spec:
        template:
          metadata:
            annotations:
              prometheus.io/scrape: 'true'
              prometheus.io/port: '7475'
