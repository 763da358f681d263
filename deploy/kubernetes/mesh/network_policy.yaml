# Who reaches the pods of a mesh: other daemons, and Prometheus in the namespace `monitoring`. Nobody else.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: weightmesh
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/part-of: weightmesh}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: weightmesh}
      ports:
        - {port: 7473}  # calls and weights between daemons
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
      ports:
        - {port: 7475}  # metrics, with the component `metrics`
