# For clusters with IPv6. The component `ipv6` also works in the other overlays, and in the sidecar.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../daemonset]
components: [../../ipv6, ../../images]
