# deploy/helm/generate.py writes this file from the templates in deploy/helm.
# One daemon on each node. Trainers attach at /run/weightmesh/attach.sock, a folder of the node.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: weightmesh
  namespace: "weightmesh"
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
        app.kubernetes.io/component: node-daemon
    spec:
      priorityClassName: "weightmesh"
      terminationGracePeriodSeconds: 30  # trainers leave in order first, within 10 s
      tolerations:
        - effect: NoSchedule
          key: nvidia.com/gpu
          operator: Exists
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532  # may read the token
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # The node's folders belong to root. This gives them to the daemon's group.
        - name: folder
          image: weightmesh
          imagePullPolicy: Always
          command: [install, --directory, --group=65532, --mode=2770, /run/weightmesh, /var/lib/weightmesh]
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
            - {name: state, mountPath: /var/lib/weightmesh}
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
          resources:
            limits:
              cpu: "4"
              memory: 8Gi
            requests:
              cpu: "1"
              memory: 1Gi
      volumes:
        - name: attach
          hostPath: {path: /run/weightmesh, type: DirectoryOrCreate}
        # The node's identity outlasts the pod. So the next pod is the same member, and `weightmeshctl evict` still holds.
        - name: state
          hostPath: {path: "/var/lib/weightmesh-kubernetes", type: DirectoryOrCreate}
        # The daemons derive their certificates from this token. A pod waits until the Secret exists.
        - name: tls
          secret: {secretName: "weightmesh-token", defaultMode: 288}  # 0440
