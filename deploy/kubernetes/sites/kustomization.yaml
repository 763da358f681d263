# deploy/helm/generate.py writes this file from the templates in deploy/helm.
# Makes each zone a site. Kubernetes 1.35 and newer copy the zone's label from the node to its pods. A pod without that
# label names no site.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: DaemonSet, name: weightmesh}
    patch: |
      - {op: test, path: /spec/template/spec/containers/0/name, value: weightmeshd}
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: --site}
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: $(ZONE)}
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value:
          name: ZONE
          valueFrom:
            fieldRef: {fieldPath: 'metadata.labels[''topology.kubernetes.io/zone'']'}
  - target: {kind: Job}
    patch: |
      - {op: test, path: /spec/template/spec/initContainers/0/name, value: weightmeshd}
      - {op: add, path: /spec/template/spec/initContainers/0/args/-, value: --site}
      - {op: add, path: /spec/template/spec/initContainers/0/args/-, value: $(ZONE)}
      - op: add
        path: /spec/template/spec/initContainers/0/env/-
        value:
          name: ZONE
          valueFrom:
            fieldRef: {fieldPath: 'metadata.labels[''topology.kubernetes.io/zone'']'}
