# The settings of the chart. Only `image` has no default.

# The daemon's image, with a tag or a digest. `deploy/docker/build.sh --push REGISTRY` makes it.
image: ""
imagePullPolicy: Always
imagePullSecrets: []  # as in a pod: [{name: my-registry}]

daemonSet:
  # Turn this off if your pods bring their daemon as a sidecar. They can still use the rest of the chart.
  enabled: true
  # Give the daemon a memory limit of ten times the model for each replica on its node.
  resources:
    requests: {cpu: "1", memory: 1Gi}
    limits: {cpu: "4", memory: 8Gi}
  nodeSelector: {}
  tolerations:
    - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
  # An update waits this long before it stops the next daemon. Raise it if your model takes longer to copy.
  minReadySeconds: 30
  # The folder on each node that holds the node's identity. It must outlast the pod.
  stateHostPath: /var/lib/weightmesh-kubernetes
  extraArgs: []  # for weightmeshd, such as --log-format=json
  extraEnv: []  # as in a container: [{name: UCX_IB_GID_INDEX, value: "3"}]

priorityClass:
  create: true  # turn this off to use a class that exists already
  name: weightmesh

# The daemons derive their certificates from the key `token` of this Secret, which holds 64 hexadecimal digits.
token:
  # Draws a token at the first installation, and keeps it in upgrades. That needs Helm to read the cluster. With
  # `helm template` or Argo CD, turn this off and create the Secret yourself, or each rendering draws a new token.
  create: true
  secretName: weightmesh-token

# Takes the certificates from cert-manager and its csi-driver. There is no token then.
certManager:
  enabled: false

# Set this if a pod's first address is IPv6.
ipv6: false
# Makes each zone a site. Pods get the label of their zone from Kubernetes 1.35 on.
sites: false

# InfiniBand or RoCE, on the node's own network. RDMA is neither encrypted nor authenticated, so everybody on the RDMA
# network can then read and change the weights.
rdma:
  enabled: false
  devices: [mlx5_0]  # the cards, as `ibv_devices` names them
  resource: rdma/hca_shared_devices_a  # of your device plugin
  nodeLabel: weightmesh/rdma  # only nodes on which this label is "true" get a daemon

# Lets trainers keep their snapshots in GPU memory, for GPUDirect. It needs the image with the tag VERSION-gpu.
# Training on GPUs works without it.
gpu:
  enabled: false
  snapshots: rdma  # or any-network, which allows it over TCP, too
  runtimeClassName: nvidia  # leave it empty if NVIDIA's runtime is the default one
  nodeLabel: nvidia.com/gpu.present  # only nodes on which this label is "true" get a daemon

networkPolicy:
  enabled: true

metrics:
  # Opens the HTTP port, which has no authentication. Every pod that reaches it can read the metrics and the page.
  enabled: false
  # The pods that the network policy admits to that port.
  from:
    - namespaceSelector:
        matchLabels: {kubernetes.io/metadata.name: monitoring}
  # These two need the Prometheus Operator. Give them the labels by which your Prometheus selects them.
  podMonitor:
    enabled: false
    labels: {}
    interval: 30s
  alerts:
    enabled: false
    labels: {}

dashboards:
  # A ConfigMap with the Grafana dashboard. Grafana's sidecar finds it by this label.
  grafana:
    enabled: false
    labels: {grafana_dashboard: "1"}
  # The pods that the network policy admits to the gRPC API, written like `metrics.from`. They need a certificate, too.
  from: []
  # With cert-manager, each name gets a read-only certificate in the Secret weightmesh-viewer-NAME.
  viewers: []

# The ClusterTrainingRuntime `weightmesh`, for the TrainJobs of Kubeflow Trainer.
kubeflow:
  enabled: false
  image: ""  # has PyTorch and weightmesh's Python package; a TrainJob may name another one
  maxRestarts: 3  # how often a pod restarts a script that has crashed
