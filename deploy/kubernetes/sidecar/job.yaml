# deploy/helm/generate.py writes this file from the templates in deploy/helm.
# Four replicas train a small classifier. For a job of your own, replace the container `trainer`, and keep
# the init container `weightmeshd`, the volumes and the labels.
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
        app.kubernetes.io/name: weightmesh
        app.kubernetes.io/part-of: weightmesh
        app.kubernetes.io/component: sidecar
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532  # may read the token
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: weightmeshd
          image: weightmesh
          imagePullPolicy: Always
          args:
            - --token-file=/etc/weightmesh/tls/token
            - --listen=$(POD_HOST):7473
            - --seed=weightmesh:7473
            - --http=$(HTTP_HOST):7475
            - --attach-group=65532
          env:
            - {name: WEIGHTMESH_TOKEN_FILE, value: /etc/weightmesh/tls/token}  # for weightmeshctl
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: POD_HOST, value: "$(POD_IP)"}
            # Unless the metrics are open, other pods get only /livez and /readyz. `kubectl port-forward` comes by loopback.
            - {name: HTTP_HOST, value: "0.0.0.0"}
            - {name: WEIGHTMESH_DAEMON, value: "$(POD_HOST):7473"}  # for weightmeshctl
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
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: attach, mountPath: /run/weightmesh}
            - {name: state, mountPath: /var/lib/weightmesh}
            - {name: tls, mountPath: /etc/weightmesh/tls, readOnly: true}
          # With this policy, Kubernetes 1.29 and newer run the daemon beside the trainer, and end it after that.
          restartPolicy: Always
          resources:
            requests: {cpu: 500m, memory: 256Mi}
            limits: {cpu: "2", memory: 1Gi}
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
      volumes:
        - name: attach
          emptyDir: {sizeLimit: 1Mi}
        - name: state
          emptyDir: {sizeLimit: 16Mi}
        # The daemons derive their certificates from this token. A pod waits until the Secret exists.
        - name: tls
          secret: {secretName: "weightmesh-token", defaultMode: 288}  # 0440
        # `weightmeshctl stop` saves here. To resume from that, name a persistentVolumeClaim that is ReadWriteMany.
        - name: checkpoints
          emptyDir: {sizeLimit: 16Mi}
