{{- if .Values.daemonSet.enabled }}
{{- $nodes := deepCopy .Values.daemonSet.nodeSelector }}
{{- $resources := deepCopy .Values.daemonSet.resources }}
{{- /* On a node without the device a pod never starts, and that would stop every update. */}}
{{- if .Values.rdma.enabled }}
{{- $nodes = set $nodes .Values.rdma.nodeLabel "true" }}
{{- $resources = merge $resources (dict "limits" (dict .Values.rdma.resource 1)) }}
{{- end }}
{{- if .Values.gpu.enabled }}
{{- $nodes = set $nodes .Values.gpu.nodeLabel "true" }}
{{- end }}
# One daemon on each node. Trainers attach at /run/weightmesh/attach.sock, a folder of the node.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: weightmesh
  namespace: {{ quote .Release.Namespace }}
spec:
  # An update waits so long before it stops the next daemon. Meanwhile the replicas of this node join again.
  minReadySeconds: {{ .Values.daemonSet.minReadySeconds }}
  selector:
    matchLabels: {app.kubernetes.io/name: weightmesh}
  template:
    metadata:
      {{- include "weightmesh.daemonMetadata" (dict "Values" .Values "component" "node-daemon") | nindent 6 }}
    spec:
      priorityClassName: {{ quote .Values.priorityClass.name }}
      terminationGracePeriodSeconds: 30  # trainers leave in order first, within 10 s
      {{- if .Values.rdma.enabled }}
      # The addresses of an RDMA device belong to the node's network.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      {{- if and .Values.gpu.enabled .Values.gpu.runtimeClassName }}
      runtimeClassName: {{ quote .Values.gpu.runtimeClassName }}
      {{- end }}
      {{- with $nodes }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.daemonSet.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- include "weightmesh.daemonPod" . | nindent 6 }}
      initContainers:
        # The node's folders belong to root. This gives them to the daemon's group.
        - name: folder
          image: {{ .Values.image }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [install, --directory, --group=65532, --mode=2770, /run/weightmesh, /var/lib/weightmesh]
          securityContext:
            runAsNonRoot: false
            runAsUser: 0
            {{- include "weightmesh.containerSecurity" . | nindent 12 }}
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {cpu: 100m, memory: 16Mi}
          volumeMounts:
            - {name: attach, mountPath: /run/weightmesh}
            - {name: state, mountPath: /var/lib/weightmesh}
      containers:
        - {{ include "weightmesh.daemon" . | indent 10 | trim }}
          resources:
            {{- toYaml $resources | nindent 12 }}
      volumes:
        - name: attach
          hostPath: {path: /run/weightmesh, type: DirectoryOrCreate}
        # The node's identity outlasts the pod. So the next pod is the same member, and `weightmeshctl evict` still holds.
        - name: state
          hostPath: {path: {{ quote .Values.daemonSet.stateHostPath }}, type: DirectoryOrCreate}
        {{- include "weightmesh.tlsVolume" . | nindent 8 }}
{{- end }}
