# The steps on two sites with a bucket as their arbiter. They leave no installation behind.

fail_over_with_bucket() {
    step "two regions and a bucket"
    documented "Install the first region"
    documented "Use a bucket instead of a witness"
    for region in us eu; do start_client $region; done
    wait_until_protected
    prints s3://archive/arbiter at eu status
    IS_OUTAGE=1 CLIENTS=eu under_load "the loss of the home's cluster, with two clusters" lose_first_home

    k eu delete pod client --grace-period 1 >/dev/null
    helm --kube-context eu uninstall meridian --cascade foreground --wait >/dev/null
    delete_volumes eu
    k eu delete secrets --selector app.kubernetes.io/managed-by=meridian >/dev/null
    k eu delete secrets bucket meridian-join-eu --ignore-not-found >/dev/null
    start_cluster us
    restrict_cluster us
}

lose_first_home() {
    lose_cluster us
    # A later step loses the next cluster of this name.
    mv us-lost us-lost-first
    eventually is_home eu
    eventually client eu etcdctl put after failover
}
