# Four replicas run train.py. They need no network: the daemon of their node has it.
apiVersion: batch/v1
kind: Job
metadata:
  name: spirals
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
        onExitCodes: {operator: In, values: [80]}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: spirals
        app.kubernetes.io/part-of: weightmesh
    spec:
      automountServiceAccountToken: false
      restartPolicy: Never
      terminationGracePeriodSeconds: 120  # for one step and the checkpoint
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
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
            matchLabels: {app.kubernetes.io/name: spirals}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        supplementalGroups: [65532]  # may attach to the daemon
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: trainer
          image: weightmesh-pytorch
          imagePullPolicy: Always
          command: [python3, /job/train.py]
          env:
            # The replica's name is that of its host, the pod. The run's name is new for each Job.
            - name: WEIGHTMESH_RUN_ID
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/controller-uid']"}}
            - {name: REPLICAS, value: "4"}
            - {name: CHECKPOINT, value: /checkpoints/spirals.pt}
            - {name: USER, value: trainer}  # PyTorch asks for the user's name, which the image does not know
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 500m, memory: 1Gi}
            limits: {cpu: "1", memory: 2Gi}  # for a GPU add nvidia.com/gpu: 1
          volumeMounts:
            - {name: attach, mountPath: /run/weightmesh, readOnly: true}
            - {name: daemon-started, mountPath: /run/daemon-started, readOnly: true}
            - {name: script, mountPath: /job, readOnly: true}
            - {name: scratch, mountPath: /tmp}
            - {name: shared-memory, mountPath: /dev/shm}
            - {name: checkpoints, mountPath: /checkpoints}
      volumes:
        # To keep the model, name a persistentVolumeClaim that is ReadWriteMany, and that user 10001 may write to.
        - name: checkpoints
          emptyDir: {sizeLimit: 1Gi}
        # NCCL and the workers of a DataLoader need more than a container's usual 64 MiB.
        - name: shared-memory
          emptyDir: {medium: Memory, sizeLimit: 1Gi}
        - name: script
          configMap: {name: spirals}
        - name: scratch
          emptyDir: {sizeLimit: 1Gi}
        - name: attach
          hostPath: {path: /run/weightmesh, type: Directory}
        # Holds the pod back until the node's daemon has made its socket. Without a daemon it would train alone.
        - name: daemon-started
          hostPath: {path: /run/weightmesh/attach.sock, type: Socket}
