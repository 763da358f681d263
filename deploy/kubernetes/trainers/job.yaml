# Four replicas train a small classifier. They need no network: the daemon of their node has it.
apiVersion: batch/v1
kind: Job
metadata:
  name: letters
spec:
  completionMode: Indexed
  completions: 4
  parallelism: 4
  # A pod that fails is replaced, and joins the run again. The other pods train on.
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
      # Only nodes that have a daemon.
      affinity:
        podAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: weightmesh}
      # Spreads the replicas over the nodes.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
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
            - {name: attach, mountPath: /run/weightmesh, readOnly: true}
            - {name: daemon-started, mountPath: /run/daemon-started, readOnly: true}
            - {name: checkpoints, mountPath: /checkpoints}
      volumes:
        - name: attach
          hostPath: {path: /run/weightmesh, type: Directory}
        # Holds the pod back until the node's daemon has made its socket. Without a daemon it would train alone.
        - name: daemon-started
          hostPath: {path: /run/weightmesh/attach.sock, type: Socket}
        # `weightmeshctl stop` saves here. To resume from that, name a persistentVolumeClaim that is ReadWriteMany.
        - name: checkpoints
          emptyDir: {sizeLimit: 16Mi}
