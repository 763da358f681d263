# deploy/helm/generate.py writes this file from the templates in deploy/helm.
# Four replicas train a small classifier. They need no network: the daemon of their node has it.
apiVersion: batch/v1
kind: Job
metadata:
  name: letters
spec:
  completions: 4
  parallelism: 4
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
        onExitCodes: {containerName: trainer, operator: In, values: [80]}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: letters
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
            matchLabels: {app.kubernetes.io/name: letters}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        supplementalGroups: [65532]  # may attach to the daemon
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: trainer
          image: weightmesh-trainer
          imagePullPolicy: Always
          args:
            - --run-id=letters
            - --replica=$(REPLICA)
            - --replicas=4
            - --count-steps
            - --outlive-drain
            - --start-timeout-ms=600000
            - --checkpoint=/checkpoints/letters.checkpoint
          env:
            - name: REPLICA
              valueFrom: {fieldRef: {fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"}}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 500m, memory: 256Mi}
            limits: {cpu: "1", memory: 512Mi}
          volumeMounts:
            - {name: checkpoints, mountPath: /checkpoints}
            - {name: attach, mountPath: /run/weightmesh, readOnly: true}
            - {name: daemon-started, mountPath: /run/daemon-started, readOnly: true}
      volumes:
        - name: attach
          hostPath: {path: /run/weightmesh, type: Directory}
        # Holds the pod back until the node's daemon has made its socket.
        - name: daemon-started
          hostPath: {path: /run/weightmesh/attach.sock, type: Socket}
        # `weightmeshctl stop` saves here. To resume from that, name a persistentVolumeClaim that is ReadWriteMany.
        - name: checkpoints
          emptyDir: {sizeLimit: 16Mi}
