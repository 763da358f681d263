{{/* The parts of a Job whose pods train. Kubeflow's runtime and the examples use them. */}}

{{- define "weightmesh.jobPolicy" -}}
completionMode: Indexed
# A pod that fails is replaced, and joins the job again. A plain backoffLimit would end all pods.
backoffLimitPerIndex: 6
podFailurePolicy:
  rules:
    # A pod that is evicted, or whose node is lost, is replaced any number of times.
    - action: Ignore
      onPodConditions: [{type: DisruptionTarget, status: "True"}]
    # An operator has stopped the job, so the pod must not resume it.
    - action: FailIndex
      onExitCodes: {containerName: {{ . }}, operator: In, values: [80]}
{{- end }}

{{/* The beginning of a pod that uses its node's daemon. The argument is the application's name. */}}
{{- define "weightmesh.podBesideDaemon" -}}
metadata:
  labels:
    app.kubernetes.io/name: {{ . }}
    app.kubernetes.io/part-of: weightmesh
spec:
  automountServiceAccountToken: false
  restartPolicy: Never
  tolerations:
    - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
  # Only nodes that have a daemon, which may be in another namespace.
  affinity:
    podAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          namespaceSelector: {}
          labelSelector:
            matchLabels: {app.kubernetes.io/name: weightmesh, app.kubernetes.io/component: node-daemon}
  # Spreads the pods of one Job over the nodes.
  topologySpreadConstraints:
    - maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: ScheduleAnyway
      matchLabelKeys: [batch.kubernetes.io/controller-uid]
      labelSelector:
        matchLabels: {app.kubernetes.io/name: {{ . }}}
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    supplementalGroups: [65532]  # may attach to the daemon
    seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "weightmesh.daemonMounts" -}}
- {name: attach, mountPath: /run/weightmesh, readOnly: true}
- {name: daemon-started, mountPath: /run/daemon-started, readOnly: true}
{{- end }}

{{- define "weightmesh.daemonVolumes" -}}
- name: attach
  hostPath: {path: /run/weightmesh, type: Directory}
# Holds the pod back until the node's daemon has made its socket.
- name: daemon-started
  hostPath: {path: /run/weightmesh/attach.sock, type: Socket}
{{- end }}

{{/* The command that takes the place of torchrun. The argument is the number of restarts. */}}
{{- define "weightmesh.ddpCommand" -}}
[weightmesh, run, --ddp, --socket=/run/weightmesh/attach.sock, --max-restarts={{ . }}]
{{- end }}

{{/* A whole pod with PyTorch beside its node's daemon. The argument is a dict:
  name, container, image   the names of the application, its container and its image
  command, args            lists, as text; `args` is optional
  env                      optional: a dict of further variables
  script                   optional: a ConfigMap, which appears as /job */}}
{{- define "weightmesh.pytorchPod" -}}
{{ include "weightmesh.podBesideDaemon" .name }}
  terminationGracePeriodSeconds: 120  # for one step and a checkpoint
  {{- with .Values.imagePullSecrets }}
  imagePullSecrets: {{ toJson . }}
  {{- end }}
  containers:
    - name: {{ .container }}
      image: {{ .image }}
      imagePullPolicy: {{ .Values.imagePullPolicy }}
      command: {{ .command }}
      {{- with .args }}
      args: {{ . }}
      {{- end }}
      workingDir: /checkpoints
      env:
        # The run's name is the same in all pods of a Job, and new for each Job.
        - name: JOB_NAME
          valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/job-name']"}}
        - name: JOB_UID
          valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/controller-uid']"}}
        - {name: WEIGHTMESH_RUN_ID, value: $(JOB_NAME)-$(JOB_UID)}
        # PyTorch needs a user name and a folder for its caches, and the image does not know this user.
        - {name: USER, value: trainer}
        - {name: HOME, value: /tmp}
        {{- range $name, $value := .env }}
        - {name: {{ $name }}, value: {{ quote $value }}}
        {{- end }}
      securityContext:
        {{- include "weightmesh.containerSecurity" . | nindent 8 }}
      resources:
        requests: {cpu: 500m, memory: 1Gi}
        limits: {cpu: "1", memory: 2Gi}  # for a GPU add nvidia.com/gpu: 1
      volumeMounts:
        {{- include "weightmesh.daemonMounts" . | nindent 8 }}
        {{- if .script }}
        - {name: script, mountPath: /job, readOnly: true}
        {{- end }}
        - {name: scratch, mountPath: /tmp}
        - {name: shared-memory, mountPath: /dev/shm}
        - {name: checkpoints, mountPath: /checkpoints}
  volumes:
    {{- include "weightmesh.daemonVolumes" . | nindent 4 }}
    {{- with .script }}
    - name: script
      configMap: {name: {{ . }}}
    {{- end }}
    - name: scratch
      emptyDir: {}
    # NCCL and the workers of a DataLoader need more than a container's usual 64 MiB.
    - name: shared-memory
      emptyDir: {medium: Memory}
    # To keep the model, save it on a persistentVolumeClaim that is ReadWriteMany, and that user 10001 may write to.
    - name: checkpoints
      emptyDir: {}
{{- end }}
