# Replaces run.sh in a cluster of one node without stand-ins: the kubelet, containerd, kube-proxy and CoreDNS are real.
# It imports the archives in ../images, and creates the cgroup NODE_CGROUP.
set -euo pipefail
repo=$1
address=$2
node=$PWD

ip link set lo up
ip link set wan up
ip address add "$address/24" dev wan
ip route add default via 198.51.100.1

# The kubelet keeps files in fixed places, and sets these parameters of the kernel. Neither may reach the machine.
mkdir lib log
mount --bind lib /var/lib
mount --bind log /var/log
for parameter in vm/{overcommit_memory,panic_on_oom} kernel/{panic,panic_on_oops,keys/root_max{keys,bytes}}; do
    cat "/proc/sys/$parameter" >"${parameter##*/}"
    mount --bind "${parameter##*/}" "/proc/sys/$parameter"
done

in_cgroups=()
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    mkdir "/sys/fs/cgroup/$NODE_CGROUP"
else
    # Version 1 lets the node take this script's cgroups as its roots, so the pods stay within their limits.
    while IFS=: read -r _ controllers path; do
        if [ -n "$controllers" ] && [ "$path" != / ]; then
            mount --bind "/sys/fs/cgroup/${controllers#name=}"{"$path",}
        fi
    done </proc/self/cgroup
    for path in /sys/fs/cgroup/*/; do mkdir -p "$path$NODE_CGROUP"; done
    in_cgroups=(unshare --cgroup)
fi
mount --make-rshared /

source "$repo/tests/deploy/cluster/control-plane.sh"
start_control_plane "$address" --kubelet-client-certificate ../admin.crt --kubelet-client-key ../admin.key \
    --kubelet-preferred-address-types InternalIP
export KUBECONFIG=$node/kubeconfig

mkdir cni
cat >cni/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{
    "type": "bridge", "bridge": "pods", "isDefaultGateway": true, "hairpinMode": true,
    "ipam": {"type": "host-local", "subnet": "10.244.0.0/24"}
}]}
END
cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/tools:latest"
restrict_oom_score_adj = true
cni = { bin_dir = "/usr/lib/cni", conf_dir = "$node/cni" }
END
"${in_cgroups[@]}" containerd --config containerd.toml &>containerd.out &
until ctr version &>/dev/null; do sleep 1; done
for archive in ../images/*.tar; do ctr --namespace k8s.io images import "$archive" >/dev/null; done

cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
authentication: {x509: {clientCAFile: $node/../admin.crt}}
cgroupRoot: /$NODE_CGROUP
clusterDNS: [$address]
clusterDomain: cluster.local
resolvConf: ""
failSwapOn: false
END
"${in_cgroups[@]}" kubelet --config kubelet.yaml --kubeconfig kubeconfig --hostname-override node --node-ip "$address" &>kubelet.out &
kube-proxy --kubeconfig kubeconfig --hostname-override node --cluster-cidr 10.244.0.0/24 --conntrack-max-per-core 0 &>proxy.out &
# The cache is that of most clusters, so a pod's old address outlives it.
cat >Corefile <<END
. {
    bind $address
    kubernetes cluster.local {
        kubeconfig $KUBECONFIG $(kubectl config current-context)
    }
    cache 30
}
END
coredns &>coredns.out &

# The kubelet gives a local volume to the pod's group. A host path, as in kind and k3s, is open to all instead.
for kind in local hostPath; do
    for number in 1 2; do
        mkdir -p "volumes/$kind-$number"
        if [ $kind = hostPath ]; then chmod 777 "volumes/$kind-$number"; fi
        kubectl create --filename - >/dev/null <<END
apiVersion: v1
kind: PersistentVolume
metadata: {name: ${kind,,}-$number}
spec:
  $kind: {path: $node/volumes/$kind-$number}
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce]
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/os, operator: Exists}]}]}}
END
    done
done
until kubectl wait node/node --for condition=Ready &>/dev/null; do sleep 1; done
touch ready
# The cluster ends with its first component, so that no failure goes unnoticed.
wait -n
