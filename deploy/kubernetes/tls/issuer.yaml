# deploy/helm/generate.py writes this file from the templates in deploy/helm.
# The authority of this mesh. cert-manager makes its key, and keeps it in the secret `weightmesh-authority`.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: weightmesh-authority
  namespace: "weightmesh"
spec:
  isCA: true
  commonName: weightmesh
  secretName: weightmesh-authority
  duration: 87600h  # ten years; replacing it is a matter of steps: see "Renewing certificates" in deploy/docs/tls.md
  privateKey: {algorithm: ECDSA, size: 256}
  issuerRef: {name: weightmesh-root}
---
# Signs the authority's own certificate.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: weightmesh-root
  namespace: "weightmesh"
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: weightmesh
  namespace: "weightmesh"
spec:
  ca: {secretName: weightmesh-authority}
