# deploy/helm/generate.py writes this file from the templates in deploy/helm.
# For pods whose first address is IPv6.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: DaemonSet, name: weightmesh}
    patch: |
      - {op: test, path: /spec/template/spec/containers/0/name, value: weightmeshd}
      - {op: test, path: /spec/template/spec/containers/0/env/2/name, value: POD_HOST}
      - {op: replace, path: /spec/template/spec/containers/0/env/2/value, value: '[$(POD_IP)]'}
      - {op: test, path: /spec/template/spec/containers/0/env/3/name, value: HTTP_HOST}
      - {op: replace, path: /spec/template/spec/containers/0/env/3/value, value: '[::]'}
  - target: {kind: Job}
    patch: |
      - {op: test, path: /spec/template/spec/initContainers/0/name, value: weightmeshd}
      - {op: test, path: /spec/template/spec/initContainers/0/env/2/name, value: POD_HOST}
      - {op: replace, path: /spec/template/spec/initContainers/0/env/2/value, value: '[$(POD_IP)]'}
      - {op: test, path: /spec/template/spec/initContainers/0/env/3/name, value: HTTP_HOST}
      - {op: replace, path: /spec/template/spec/initContainers/0/env/3/value, value: '[::]'}
