# An unchanged torchrun script as a JobSet, for clusters where the DaemonSet runs.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: weightmesh
resources: [jobset.yaml]
components: [../script]
