# Runs the trial of docs/kubernetes.md with the released chart and image, on one node with a real kubelet and containerd.
source tests/deploy/lib.sh
source tests/deploy/cluster/lib.sh
source tests/deploy/chart/lib.sh
source tests/deploy/chart/three-regions.sh
for tool in kubernetes helm coredns load; do PATH=$PATH:$repo/.meridian/tools/$tool/bin; done
need kubelet kube-proxy kubectl helm coredns containerd ctr runc /usr/lib/cni/bridge iptables etcd etcdctl load openssl curl jq
enter_namespaces
export KUBECONFIG=$PWD/us/kubeconfig CLIENTS=us NODE_CGROUP=meridian-test-$EPOCHSECONDS

clean_up() {
    if [ -d us ]; then lose_cluster us; fi
    eventually find /sys/fs/cgroup -depth -type d -path "*/$NODE_CGROUP*" -delete
}

# Packs the bundle `tools` as `docker save` does. It is also the image of each pod's sandbox.
pack_tools() {
    mkdir packed
    tar -cf packed/layer.tar -C images/tools/rootfs .
    jq --arg arch "$arch" --arg digest "$(sha256sum <packed/layer.tar | cut -c -64)" '{
        os: "linux", architecture: $arch, rootfs: {type: "layers", diff_ids: ["sha256:" + $digest]},
        config: {User: "65532", Env: .process.env, Cmd: .process.args}
    }' images/tools/config.json >packed/config.json
    echo '[{"Config": "config.json", "RepoTags": ["tools:latest"], "Layers": ["layer.tar"]}]' >packed/manifest.json
    tar -cf images/tools.tar -C packed .
}

# This installation has no standby, so the steps of chart.sh wait for its three pods instead.
wait_until_protected() { eventually has_pods us "true true true"; }

crash_container() {
    local container
    container=$(field us pod/meridian-1 '.status.containerStatuses[0].containerID')
    ctr --namespace k8s.io tasks kill --signal KILL "${container#containerd://}"
    eventually prints ^1 field us pod/meridian-1 '.status.containerStatuses[0].restartCount'
    wait_until_protected
}

replace_pods() {
    k us delete pods --selector $site --timeout 2m >/dev/null
    wait_until_protected
}

prepare_clusters
build_image tools '["sleep", "infinity"]' bash rm sleep test touch etcdctl load
pack_tools
cp "$ARTIFACTS/$chart" .
ln -s "$ARTIFACTS/meridian-$VERSION.oci.tar" images/meridian.tar
write_documented_files
start_cluster us node.sh
restrict_cluster us

step "a site of three pods starts, and takes a write through a forwarded port"
documented "Try it on one machine" 2
documented "Try it on one machine" 3
start_client us
prints hello client us etcdctl get greeting

under_load "a deleted pod, and an upgrade" documented "Try it on one machine" 4
under_load "an upgrade while pod 0 is dead" upgrade_with_dead_pod 0
under_load "an upgrade together with new settings" upgrade_with_new_settings
IS_OUTAGE=1 under_load "a crash" crash_container
IS_OUTAGE=1 under_load "new addresses for all pods at once" replace_pods

step "the release is removed"
k us delete pod client --grace-period 1 >/dev/null
documented "Try it on one machine" 5
eventually omits meridian k us get pods,persistentvolumeclaims,secrets --output name
check_routine_changes
