# The Helm chart of weightmesh. deploy/docs/kubernetes.md is its manual.
apiVersion: v2
name: weightmesh
description: Runs a weightmesh daemon on each node, through which training jobs exchange their weights
type: application
version: 0.8.0  # as in the top CMakeLists.txt
kubeVersion: ">=1.29.0-0"
