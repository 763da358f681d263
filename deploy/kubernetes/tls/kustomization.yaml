# TLS between the daemons. Needs cert-manager and its csi-driver, which gives each pod a certificate of its own
# and renews it.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
namespace: weightmesh
resources: [issuer.yaml]
patches:
  - target: {kind: DaemonSet, name: weightmesh}
    patch: |
      - {op: test, path: /spec/template/spec/containers/0/args/5, value: --insecure-plaintext}
      - {op: replace, path: /spec/template/spec/containers/0/args/5, value: --tls=/etc/weightmesh/tls}
  - target: {kind: DaemonSet, name: weightmesh}
    patch: |
      apiVersion: apps/v1
      kind: DaemonSet
      metadata: {name: weightmesh}
      spec:
        template:
          spec:
            containers:
              - name: weightmeshd
                env:
                  - {name: WEIGHTMESH_TLS, value: /etc/weightmesh/tls}  # for weightmeshctl
                volumeMounts:
                  - {name: tls, mountPath: /etc/weightmesh/tls, readOnly: true}
            volumes:
              - name: tls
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
