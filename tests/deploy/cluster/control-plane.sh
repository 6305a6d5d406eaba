# start_control_plane ADDRESS OPTION...: starts a cluster's etcd, API server, controllers and scheduler in its directory.
# The options are for the API server.
start_control_plane() {
    etcd --listen-client-urls http://127.0.0.1:4001 --advertise-client-urls http://127.0.0.1:4001 --data-dir etcd &>etcd.out &
    kube-apiserver --etcd-servers http://127.0.0.1:4001 --advertise-address "$1" --service-cluster-ip-range 10.96.0.0/16 \
        --{tls-cert,client-ca,service-account-key}-file=../admin.crt --{tls-private,service-account-signing}-key-file=../admin.key \
        --service-account-issuer https://kubernetes.default.svc --authorization-mode RBAC "${@:2}" &>apiserver.out &
    # `wait_for_cluster` has the deadline.
    until curl -fs --cacert ../admin.crt https://127.0.0.1:6443/readyz >/dev/null; do sleep 1; done
    local options=(--kubeconfig kubeconfig --leader-elect=false --secure-port 0)
    kube-controller-manager "${options[@]}" --root-ca-file ../admin.crt &>controller-manager.out &
    # The scheduler can miss that a pod's claim has been bound, and by default retries such a pod only after five minutes.
    kube-scheduler "${options[@]}" --pod-max-in-unschedulable-pods-duration 10s &>scheduler.out &
}
