# deploy/helm/generate.py writes this file from the templates in deploy/helm.
# Two pods run an unchanged torchrun script. They need no network: the daemon of their node has it.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: ddp-jobset
spec:
  # There is no failurePolicy, because the Job replaces a single pod while the others keep their state.
  replicatedJobs:
    - name: node
      replicas: 1  # each further Job would train a model of its own
      template:
        spec:
          # These two numbers must equal --nnodes. Each pod takes its index as its node rank.
          completions: 2
          parallelism: 2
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
                app.kubernetes.io/name: ddp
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
                    matchLabels: {app.kubernetes.io/name: ddp}
              securityContext:
                runAsNonRoot: true
                runAsUser: 10001
                runAsGroup: 10001
                supplementalGroups: [65532]  # may attach to the daemon
                seccompProfile: {type: RuntimeDefault}
              terminationGracePeriodSeconds: 120  # for one step and a checkpoint
              containers:
                - name: trainer
                  image: weightmesh-pytorch
                  imagePullPolicy: Always
                  command: [weightmesh, run, --ddp, --socket=/run/weightmesh/attach.sock, --max-restarts=3]
                  args: [--nnodes=2, --nproc-per-node=1, /job/train.py]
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
                - name: attach
                  hostPath: {path: /run/weightmesh, type: Directory}
                # Holds the pod back until the node's daemon has made its socket.
                - name: daemon-started
                  hostPath: {path: /run/weightmesh/attach.sock, type: Socket}
                - name: script
                  configMap: {name: ddp-script}
                - name: scratch
                  emptyDir: {}
                # NCCL and the workers of a DataLoader need more than a container's usual 64 MiB.
                - name: shared-memory
                  emptyDir: {medium: Memory}
                # To keep the model, save it on a persistentVolumeClaim that is ReadWriteMany, and that user 10001 may write to.
                - name: checkpoints
                  emptyDir: {}
