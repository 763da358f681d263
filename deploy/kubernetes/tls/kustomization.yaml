# deploy/helm/generate.py writes this file from the templates in deploy/helm.
# Certificates from cert-manager in place of the token. Its csi-driver gives each pod a certificate of its own, and
# renews it.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: ["issuer.yaml"]
replacements:
  - source: {kind: Service, name: weightmesh, fieldPath: metadata.namespace}
    targets:
      - {select: {group: cert-manager.io}, fieldPaths: [metadata.namespace]}
patches:
  - target: {kind: DaemonSet, name: weightmesh}
    patch: |
      - {op: test, path: /spec/template/spec/containers/0/name, value: weightmeshd}
      - {op: test, path: /spec/template/spec/containers/0/args/0, value: --token-file=/etc/weightmesh/tls/token}
      - {op: replace, path: /spec/template/spec/containers/0/args/0, value: --tls=/etc/weightmesh/tls}
      - {op: test, path: /spec/template/spec/containers/0/env/0/name, value: WEIGHTMESH_TOKEN_FILE}
      - {op: replace, path: /spec/template/spec/containers/0/env/0/name, value: WEIGHTMESH_TLS}
      - {op: replace, path: /spec/template/spec/containers/0/env/0/value, value: /etc/weightmesh/tls}
  - target: {kind: DaemonSet, name: weightmesh}
    patch: |
      apiVersion: apps/v1
      kind: DaemonSet
      metadata:
        name: any
      spec:
        template:
          spec:
            volumes:
            - name: tls
              secret: null
              csi:
                driver: csi.cert-manager.io
                readOnly: true
                volumeAttributes:
                  csi.cert-manager.io/issuer-name: weightmesh
                  csi.cert-manager.io/uri-sans: spiffe://weightmesh/peer/${POD_NAME}
                  csi.cert-manager.io/dns-names: weightmeshd
                  csi.cert-manager.io/key-usages: digital signature,server auth,client auth
                  csi.cert-manager.io/duration: 168h
                  csi.cert-manager.io/certificate-file: certificate.pem
                  csi.cert-manager.io/privatekey-file: private_key.pem
                  csi.cert-manager.io/ca-file: authority.pem
                  csi.cert-manager.io/fs-group: '65532'
  - target: {kind: Job}
    patch: |
      - {op: test, path: /spec/template/spec/initContainers/0/name, value: weightmeshd}
      - {op: test, path: /spec/template/spec/initContainers/0/args/0, value: --token-file=/etc/weightmesh/tls/token}
      - {op: replace, path: /spec/template/spec/initContainers/0/args/0, value: --tls=/etc/weightmesh/tls}
      - {op: test, path: /spec/template/spec/initContainers/0/env/0/name, value: WEIGHTMESH_TOKEN_FILE}
      - {op: replace, path: /spec/template/spec/initContainers/0/env/0/name, value: WEIGHTMESH_TLS}
      - {op: replace, path: /spec/template/spec/initContainers/0/env/0/value, value: /etc/weightmesh/tls}
  - target: {kind: Job}
    patch: |
      apiVersion: batch/v1
      kind: Job
      metadata:
        name: any
      spec:
        template:
          spec:
            volumes:
            - name: tls
              secret: null
              csi:
                driver: csi.cert-manager.io
                readOnly: true
                volumeAttributes:
                  csi.cert-manager.io/issuer-name: weightmesh
                  csi.cert-manager.io/uri-sans: spiffe://weightmesh/peer/${POD_NAME}
                  csi.cert-manager.io/dns-names: weightmeshd
                  csi.cert-manager.io/key-usages: digital signature,server auth,client auth
                  csi.cert-manager.io/duration: 168h
                  csi.cert-manager.io/certificate-file: certificate.pem
                  csi.cert-manager.io/privatekey-file: private_key.pem
                  csi.cert-manager.io/ca-file: authority.pem
                  csi.cert-manager.io/fs-group: '65532'
