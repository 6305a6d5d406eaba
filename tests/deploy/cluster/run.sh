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

source "$repo/tests/deploy/cluster/control-plane.sh"
# Without the translation, `kubectl exec` reaches the kubelet as a WebSocket and not as SPDY.
start_control_plane "$address" --feature-gates TranslateStreamCloseWebsocketRequests=false
"$repo/.meridian/tools/aiohttp/bin/python3" -B -u "$repo/tests/deploy/cluster/main.py" "$address" &
# The cluster ends with its first component, so that no failure goes unnoticed.
wait -n
