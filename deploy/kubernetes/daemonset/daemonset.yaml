# One daemon on each node. Trainers attach at /run/weightmesh/attach.sock, a folder of the node.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: weightmesh
spec:
  # An update waits so long before it stops the next daemon. Meanwhile the replicas of this node join again.
  minReadySeconds: 30
  selector:
    matchLabels: {app.kubernetes.io/name: weightmesh}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: weightmesh
        app.kubernetes.io/part-of: weightmesh
    spec:
      priorityClassName: weightmesh
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 30  # trainers leave in order first, within 10 s
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532  # may read the token
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # The node's folder belongs to root. This gives it to the group of daemon and trainers.
        - name: folder
          image: weightmesh
          imagePullPolicy: Always
          command: [install, --directory, --group=65532, --mode=2770, /run/weightmesh]
          securityContext:
            runAsNonRoot: false
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {cpu: 100m, memory: 16Mi}
          volumeMounts:
            - {name: attach, mountPath: /run/weightmesh}
      containers:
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
            # Other pods and the kubelet get only /livez and /readyz. `kubectl port-forward` comes by loopback.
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
          resources:
            requests: {cpu: "1", memory: 1Gi}
            limits: {cpu: "4", memory: 8Gi}
          volumeMounts:
            - {name: attach, mountPath: /run/weightmesh}
            - {name: state, mountPath: /var/lib/weightmesh}
            - {name: tls, mountPath: /etc/weightmesh/tls, readOnly: true}
      volumes:
        - name: attach
          hostPath: {path: /run/weightmesh, type: DirectoryOrCreate}
        - name: state
          emptyDir: {sizeLimit: 16Mi}
        # The daemons derive their certificates from this token. A pod waits until the Secret exists.
        - name: tls
          secret: {secretName: weightmesh-token, defaultMode: 0440}
