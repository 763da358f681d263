{{/* The parts of a pod that runs weightmeshd. The DaemonSet and the sidecar both use them.

generate.py turns each setting into a kustomize patch that addresses list items by their position. So a setting may
change an item or append one, but must not insert one. */}}

{{- define "weightmesh.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}

{{- define "weightmesh.daemonMetadata" -}}
labels:
  app.kubernetes.io/name: weightmesh
  app.kubernetes.io/part-of: weightmesh
  app.kubernetes.io/component: {{ .component }}
{{- if and .Values.metrics.enabled (not .Values.metrics.podMonitor.enabled) }}
annotations: {prometheus.io/scrape: "true", prometheus.io/port: "7475"}
{{- end }}
{{- end }}

{{- define "weightmesh.daemonPod" -}}
automountServiceAccountToken: false
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532  # may read the token
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/* The container, without its resources. */}}
{{- define "weightmesh.daemon" -}}
name: weightmeshd
image: {{ .Values.image }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
args:
  {{- if .Values.certManager.enabled }}
  - --tls=/etc/weightmesh/tls
  {{- else }}
  - --token-file=/etc/weightmesh/tls/token
  {{- end }}
  - --listen=$(POD_HOST):7473
  - --seed=weightmesh:7473
  {{- /* A node may have public addresses, too. So on its network, HTTP listens only on the cluster's address. */}}
  - --http=$({{ .Values.rdma.enabled | ternary "POD_HOST" "HTTP_HOST" }}):7475
  - --attach-group=65532
  {{- if .Values.metrics.enabled }}
  - --insecure-http
  {{- end }}
  {{- if .Values.sites }}
  {{- /* These are two words, because the zone is empty in a pod without the label. */}}
  - --site
  - $(ZONE)
  {{- end }}
  {{- if .Values.rdma.enabled }}
  - --trusted-fabric
  {{- range .Values.rdma.devices }}
  - --device={{ . }}
  {{- end }}
  {{- end }}
  {{- if .Values.gpu.enabled }}
  - --gpu-snapshots={{ .Values.gpu.snapshots }}
  {{- end }}
  {{- range .Values.daemonSet.extraArgs }}
  - {{ quote . }}
  {{- end }}
env:
  {{- if .Values.certManager.enabled }}
  - {name: WEIGHTMESH_TLS, value: /etc/weightmesh/tls}  # for weightmeshctl
  {{- else }}
  - {name: WEIGHTMESH_TOKEN_FILE, value: /etc/weightmesh/tls/token}  # for weightmeshctl
  {{- end }}
  - name: POD_IP
    valueFrom: {fieldRef: {fieldPath: status.podIP}}
  - {name: POD_HOST, value: "{{ .Values.ipv6 | ternary "[$(POD_IP)]" "$(POD_IP)" }}"}
  # Unless the metrics are open, other pods get only /livez and /readyz. `kubectl port-forward` comes by loopback.
  - {name: HTTP_HOST, value: "{{ .Values.ipv6 | ternary "[::]" "0.0.0.0" }}"}
  - {name: WEIGHTMESH_DAEMON, value: "$(POD_HOST):7473"}  # for weightmeshctl
  {{- if .Values.sites }}
  - name: ZONE
    valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
  {{- end }}
  {{- if .Values.gpu.enabled }}
  # The daemon sees all GPUs of its node, without taking one from the trainers.
  - {name: NVIDIA_VISIBLE_DEVICES, value: all}
  - {name: NVIDIA_DRIVER_CAPABILITIES, value: "compute,utility"}
  {{- end }}
  {{- range .Values.daemonSet.extraEnv }}
  - {{ toJson . }}
  {{- end }}
ports:
  - {name: control, containerPort: 7473}
  - {name: http, containerPort: 7475}
startupProbe:
  httpGet: {path: /livez, port: http}
  periodSeconds: 1
  failureThreshold: 120
livenessProbe:
  httpGet: {path: /livez, port: http}
  timeoutSeconds: 5
readinessProbe:
  httpGet: {path: /readyz, port: http}
  timeoutSeconds: 5
securityContext:
  {{- include "weightmesh.containerSecurity" . | nindent 2 }}
volumeMounts:
  - {name: attach, mountPath: /run/weightmesh}
  - {name: state, mountPath: /var/lib/weightmesh}
  - {name: tls, mountPath: /etc/weightmesh/tls, readOnly: true}
{{- end }}

{{- define "weightmesh.tlsVolume" -}}
{{- if .Values.certManager.enabled -}}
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
{{- else -}}
# The daemons derive their certificates from this token. A pod waits until the Secret exists.
- name: tls
  secret: {secretName: {{ quote .Values.token.secretName }}, defaultMode: 288}  # 0440
{{- end }}
{{- end }}
