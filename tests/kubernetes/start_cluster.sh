#!/usr/bin/env bash
# Starts Kubernetes with one node. Only for the virtual machine of cluster.py: it mounts over system folders, and lets
# everybody in. The logs go to /mnt, where the images are, too.
#
# Usage: start_cluster.sh CONTAINERD KUBERNETES    the folders of their programs
set -euo pipefail
[ -e /mnt/booted ] || { echo "start_cluster.sh: this is not the virtual machine of cluster.py" >&2; exit 1; }
export PATH=$1/usr/bin:$2/bin:$PATH TMPDIR=/run
# Idle threads of Go spin and wake each other, which is dear in an emulator.
export GOMAXPROCS=1 GOGC=400
node=192.0.2.1

mount -t cgroup2 none /sys/fs/cgroup
# When the first CPU limit comes or the last one goes, the kernel rewrites its scheduler's code. That can freeze QEMU's
# busy cores, so an empty group has a limit from the start.
echo +cpu >/sys/fs/cgroup/cgroup.subtree_control
mkdir /sys/fs/cgroup/limited
echo 100000 >/sys/fs/cgroup/limited/cpu.max
mount -t tmpfs none /var/lib
mount -t tmpfs none /var/log
mount --make-rshared /
ip link add pods type bridge
ip address add $node/24 dev pods
ip link set pods up

mkdir -p /run/cluster/cni
cd /run/cluster
openssl genpkey -quiet -algorithm RSA -out accounts.key
echo 'admin,admin,admin,system:masters' >tokens.csv
cat >kubeconfig <<END
{apiVersion: v1, kind: Config, current-context: vm, contexts: [{name: vm, context: {cluster: vm, user: admin}}],
 clusters: [{name: vm, cluster: {server: "https://$node:6443", insecure-skip-tls-verify: true}}],
 users: [{name: admin, user: {token: admin}}]}
END
cat >cni/pods.conf <<END
{"cniVersion": "1.0.0", "name": "pods", "type": "bridge", "bridge": "pods", "isDefaultGateway": true,
 "ipam": {"type": "host-local", "subnet": "192.0.2.0/24"}}
END
cat >containerd.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/weightmesh-pause:1"
cni = {bin_dir = "$1/usr/lib/cni", conf_dir = "$PWD/cni"}
END
cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [$node]
clusterDomain: cluster.local
resolvConf: /dev/null
makeIPTablesUtilChains: false
volumePluginDir: /var/lib/plugins
END
cat >Corefile <<END
cluster.local {
  kubernetes cluster.local {
    kubeconfig $PWD/kubeconfig vm
  }
}
END

start() { setsid "$@" &>"/mnt/$1.log" & }
export KUBECONFIG=$PWD/kubeconfig

start containerd --config containerd.toml
start etcd --data-dir /var/lib/etcd --listen-client-urls http://127.0.0.1:2379 \
  --advertise-client-urls http://127.0.0.1:2379 --heartbeat-interval 500 --election-timeout 5000
# The emulator is slow, so what polls and is not needed is turned off or made rare.
start kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address $node --cert-dir certificates \
  --token-auth-file tokens.csv --service-cluster-ip-range 198.51.100.0/24 --service-account-issuer vm \
  --service-account-key-file accounts.key --service-account-signing-key-file accounts.key \
  --kubelet-preferred-address-types InternalIP \
  --feature-gates SizeBasedListCostEstimate=false,DetectCacheInconsistency=false
until kubectl get --raw /readyz &>/dev/null; do sleep 1; done
start kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0 \
  --controllers '*,-persistentvolume-attach-detach-controller'
start kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port 0
start coredns
for image in /mnt/*.tar; do ctr --namespace k8s.io images import "$image"; done
start kubelet --kubeconfig kubeconfig --config kubelet.yaml --node-ip $node --housekeeping-interval 1m
