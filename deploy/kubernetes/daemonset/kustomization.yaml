# A daemon on every node, for trainers in any pod of that node. overlays/ has one choice for each network.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: weightmesh
resources: [namespace.yaml, priority.yaml, daemonset.yaml]
components: [../mesh]
