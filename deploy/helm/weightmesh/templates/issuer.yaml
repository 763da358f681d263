{{- if .Values.certManager.enabled }}
# Signs the authority's own certificate.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: weightmesh-root
  namespace: {{ quote .Release.Namespace }}
spec:
  selfSigned: {}
---
# The authority of this mesh. cert-manager makes its key, and keeps it in the secret `weightmesh-authority`.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: weightmesh-authority
  namespace: {{ quote .Release.Namespace }}
spec:
  isCA: true
  commonName: weightmesh
  secretName: weightmesh-authority
  duration: 87600h  # ten years; replacing it is a matter of steps: see "Renewing certificates" in deploy/docs/tls.md
  privateKey: {algorithm: ECDSA, size: 256}
  issuerRef: {name: weightmesh-root}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: weightmesh
  namespace: {{ quote .Release.Namespace }}
spec:
  ca: {secretName: weightmesh-authority}
{{- range .Values.dashboards.viewers }}
---
# A certificate that may only read the state of the mesh.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: weightmesh-viewer-{{ . }}
  namespace: {{ quote $.Release.Namespace }}
spec:
  secretName: weightmesh-viewer-{{ . }}
  uris: ["spiffe://weightmesh/viewer/{{ . }}"]
  usages: [digital signature, client auth]
  privateKey: {algorithm: ECDSA, size: 256}
  issuerRef: {name: weightmesh}
{{- end }}
{{- end }}
