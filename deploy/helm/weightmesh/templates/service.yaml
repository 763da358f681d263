# The seed: this name stands for the addresses of all daemons, also of those that are not ready yet.
apiVersion: v1
kind: Service
metadata:
  name: weightmesh
  namespace: {{ quote .Release.Namespace }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: weightmesh}
  ports:
    - {name: control, port: 7473}
    - {name: http, port: 7475}
