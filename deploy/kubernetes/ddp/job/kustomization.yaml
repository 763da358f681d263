# An unchanged torchrun script as an indexed Job, for clusters where the DaemonSet runs.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: weightmesh
resources: [job.yaml]
components: [../script]
