# For any network, with certificates from cert-manager. `../../tls` also works in the other overlays, and in the sidecar.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../daemonset]
components: [../../tls, ../../images]
