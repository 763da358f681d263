# deploy/helm/generate.py writes this file from the templates in deploy/helm.
# Trainers need the daemon of their node. So the daemon is scheduled before them, and evicted after them.
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: "weightmesh"
value: 1000000
preemptionPolicy: Never  # on a full node the daemon waits, and ends no running job
