# deploy/helm/generate.py writes this file from the templates in deploy/helm.
# Only the pods that are listed here reach the pods of a mesh.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: weightmesh
  namespace: "weightmesh"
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
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports:
        - {port: 7475}  # the metrics and the page, if they are open
