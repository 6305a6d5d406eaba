# The first process of a cluster. It runs in the cluster's namespaces and directory.
set -euo pipefail
repo=$1
address=$2

ip link set lo up
ip link set wan up
ip address add "$address/24" dev wan
ip link add pods up address 02:00:00:00:00:02 type bridge
ip address add 10.244.0.1/16 dev pods
# Lets the stand-ins listen at the address of any Service.
ip route add local 10.96.0.0/16 dev lo
echo 1 >/proc/sys/net/ipv4/ip_forward
nft --file - <<EOF
table ip cluster {
    chain forward {
        type filter hook forward priority filter; policy drop
        iifname pods oifname pods accept
        iifname pods tcp dport 7379 accept
        iifname pods ip daddr 198.51.100.1 tcp dport 8333 accept comment "the bucket"
        ct state established accept
    }
    chain outbound {
        type nat hook postrouting priority srcnat
        iifname pods oifname wan masquerade
    }
}
EOF

etcd --listen-client-urls http://127.0.0.1:4001 --advertise-client-urls http://127.0.0.1:4001 --data-dir etcd &>etcd.out &
# Without the translation, `kubectl exec` reaches the kubelet as a WebSocket and not as SPDY.
kube-apiserver --etcd-servers http://127.0.0.1:4001 --advertise-address "$address" --service-cluster-ip-range 10.96.0.0/16 \
    --{tls-cert,client-ca,service-account-key}-file=../admin.crt --{tls-private,service-account-signing}-key-file=../admin.key \
    --service-account-issuer https://kubernetes.default.svc --authorization-mode RBAC \
    --feature-gates TranslateStreamCloseWebsocketRequests=false &>apiserver.out &
# `wait_for_cluster` has the deadline.
until curl -fs --cacert ../admin.crt https://127.0.0.1:6443/readyz >/dev/null; do sleep 1; done
options=(--kubeconfig kubeconfig --leader-elect=false --secure-port 0)
kube-controller-manager "${options[@]}" --root-ca-file ../admin.crt &>controller-manager.out &
kube-scheduler "${options[@]}" &>scheduler.out &
"$repo/.meridian/tools/aiohttp/bin/python3" -B -u "$repo/tests/deploy/cluster/main.py" "$address" &
# The cluster ends with its first component, so that no failure goes unnoticed.
wait -n
