# An unchanged torchrun script as a TrainJob of Kubeflow Trainer, for clusters where the DaemonSet runs.
# It needs the runtime `weightmesh`, from the chart's setting kubeflow.enabled or from ../runtime.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: weightmesh
resources: [trainjob.yaml]
components: [../script]
configurations: [image_field.yaml]
