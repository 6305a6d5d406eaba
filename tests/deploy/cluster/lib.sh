# Kubernetes clusters on one machine. Each has a real API server, controller manager and scheduler; the Python
# files beside this one stand in for the rest. Use it after `enter_namespaces`.
#
# All clusters have the same addresses for pods and Services. Pods reach other clusters through NAT, and only
# at TCP port 7379.

# Creates what the clusters share: a network, a registry, public DNS names and one key for their control planes.
prepare_clusters() {
    # Without a fixed address, a bridge changes it when ports are added.
    ip link add wan up address 02:00:00:00:00:01 type bridge
    ip address add 198.51.100.1/24 dev wan
    mkdir images names
    openssl req -x509 -subj /CN=admin/O=system:masters -newkey ec -pkeyopt group:P-256 -noenc -keyout admin.key -out admin.crt \
        -addext subjectAltName=DNS:kubernetes.default.svc,IP:10.96.0.1,IP:127.0.0.1 2>/dev/null
    export HOME=$PWD
    unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
}

# start_cluster NAME [SCRIPT]: NAME/kubeconfig has a context with that name. The script replaces run.sh.
start_cluster() {
    mkdir "$1"
    touch "$1/pid"
    local clusters=(*/pid)
    local number=${#clusters[@]}
    local address=198.51.100.$((20 * number))
    echo "$number" >"$1/number"
    cat >"$1/kubeconfig" <<EOF
clusters: [{name: $1, cluster: {server: "https://$address:6443", certificate-authority: ../admin.crt, tls-server-name: kubernetes.default.svc}}]
users: [{name: admin, user: {client-certificate: ../admin.crt, client-key: ../admin.key}}]
contexts: [{name: $1, context: {cluster: $1, user: admin}}]
current-context: $1
EOF
    ip netns add "cluster-$number"
    ip link add "wan-$number" up master wan type veth peer wan netns "cluster-$number"
    nsenter --net="/run/netns/cluster-$number" --wd="$1" unshare --pid --fork --kill-child --mount-proc \
        bash "$repo/tests/deploy/cluster/${2:-run.sh}" "$repo" "$address" &>"$1/stand-ins.log" &
    echo $! >"$1/pid"
    disown
}

# Waits until a cluster can run pods.
wait_for_cluster() {
    eventually test -e "$1/ready"
    eventually kubectl --context "$1" get serviceaccount default
}

# Ends a cluster with all its pods, as a power cut would: no connection is closed. Its name is free afterwards.
lose_cluster() {
    ip link set "wan-$(<"$1/number")" down
    kill -KILL "$(<"$1/pid")"
    mv "$1" "$1-lost"
}

# Starts an S3 server with the bucket `archive` at s3.example.org:8333. Its credentials are in bucket.env.
start_bucket() {
    local credentials=(AWS_ACCESS_KEY_ID=test AWS_SECRET_ACCESS_KEY=testsecret)
    printf '%s\n' "${credentials[@]}" >bucket.env
    printf 198.51.100.1 >names/s3.example.org
    mkdir bucket
    env --chdir bucket "${credentials[@]}" weed server -s3 -ip=198.51.100.1 -dir=. \
        -master.volumeSizeLimitMB=64 -volume.max=50 -volume.minFreeSpace=0 &>bucket.out &
    disown
    eventually curl -fsS -X POST http://198.51.100.1:8888/buckets/archive/
}

# build_image NAME:TAG ARGS PROGRAM...: adds programs of this machine and their libraries to the registry, as a runtime
# bundle for user 65532. ARGS is a JSON array of the entry point and its default arguments.
build_image() {
    local root=images/$1/rootfs program
    mkdir -p "$root/usr/bin"
    mkdir -m 1777 -p "$root"/{,var/}tmp
    for program in "${@:3}"; do
        program=$(type -P "$program")
        cp "$program" "$root/usr/bin"
        # A static program has no libraries.
        { ldd "$program" 2>/dev/null | grep -o '/[^ ]*' || true; } | xargs -r cp --parents --target-directory "$root"
    done
    jq -n --argjson args "$2" '{process: {$args, env: ["PATH=/usr/bin"], user: {uid: 65532, gid: 65532}}}' >"images/$1/config.json"
}
