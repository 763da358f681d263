# Certificates from cert-manager in place of the token. Its csi-driver gives each pod a certificate of its own, and
# renews it.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [issuer.yaml]
patches:
  - target: {kind: DaemonSet}
    patch: |
      - {op: test, path: /spec/template/spec/containers/0/args/0, value: --token-file=/etc/weightmesh/tls/token}
      - {op: replace, path: /spec/template/spec/containers/0/args/0, value: --tls=/etc/weightmesh/tls}
      - {op: replace, path: /spec/template/spec/containers/0/env/0, value: {name: WEIGHTMESH_TLS, value: /etc/weightmesh/tls}}
  - target: {kind: Job}
    patch: |
      - {op: test, path: /spec/template/spec/initContainers/0/args/0, value: --token-file=/etc/weightmesh/tls/token}
      - {op: replace, path: /spec/template/spec/initContainers/0/args/0, value: --tls=/etc/weightmesh/tls}
      - {op: replace, path: /spec/template/spec/initContainers/0/env/0, value: {name: WEIGHTMESH_TLS, value: /etc/weightmesh/tls}}
  - target: {kind: DaemonSet|Job}
    patch: |
      apiVersion: apps/v1
      kind: DaemonSet
      metadata: {name: any}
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
                    csi.cert-manager.io/dns-names: weightmeshd  # for grpcurl and other standard clients
                    csi.cert-manager.io/key-usages: digital signature,server auth,client auth
                    csi.cert-manager.io/duration: 168h
                    csi.cert-manager.io/certificate-file: certificate.pem
                    csi.cert-manager.io/privatekey-file: private_key.pem
                    csi.cert-manager.io/ca-file: authority.pem
                    csi.cert-manager.io/fs-group: "65532"
# An issuer serves only its own namespace, so it goes where the daemons are.
replacements:
  - source: {kind: Service, name: weightmesh, fieldPath: metadata.namespace}
    targets:
      - {select: {group: cert-manager.io}, fieldPaths: [metadata.namespace], options: {create: true}}
