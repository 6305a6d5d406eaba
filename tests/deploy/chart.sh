# Runs docs/kubernetes.md in three Kubernetes clusters, with helm and kubectl, while clients write.
# `cargo xtask suite chart` sets MERIDIAN_BIN. `cargo xtask test-dist` tests the released chart and image instead.
source tests/deploy/lib.sh
source tests/deploy/cluster/lib.sh
source tests/deploy/chart/lib.sh
source tests/deploy/chart/one-region.sh
source tests/deploy/chart/two-regions.sh
source tests/deploy/chart/three-regions.sh
for tool in kubernetes helm seaweedfs load; do PATH=$PATH:$repo/.meridian/tools/$tool/bin; done
need kube-apiserver kubectl helm etcd etcdctl weed load nft openssl curl jq
enter_namespaces
export KUBECONFIG=$PWD/us/kubeconfig:$PWD/eu/kubeconfig:$PWD/ap/kubeconfig
prepare_clusters
prepare_test

check_manifests
keep_balancer
adopt
never_found_twice
restore_only_when_asked
fail_over_with_bucket
install_regions
manage_secrets
under_load "a wrong address, and the balancer's own" change_address
under_load "new settings" change_settings
under_load "an upgrade" upgrade_regions
for ordinal in 0 1 2; do
    under_load "an upgrade while pod $ordinal is dead" upgrade_with_dead_pod $ordinal
done
under_load "an upgrade together with new settings" upgrade_with_new_settings
under_load "scaling down while a pod is dead" scale_down_with_dead_pod
under_load "a bad image" roll_out_bad_image
under_load "a drained node" drain_node
under_load "a lost volume" lose_volume
under_load "scaling from one pod to three and back" scale_site
IS_OUTAGE=1 under_load "new addresses for all pods of the home at once" replace_all_pods
make_home us
IS_OUTAGE=1 CLIENTS="eu ap" under_load "the loss of the home's cluster" lose_home
CLIENTS="eu ap" under_load "rebuilding that region" rebuild_region
restore_backup
remove_region

not grep '^meridian' ./*/stand-ins.log
step "every pod of the chart passed its probes and stopped within its grace period"
check_routine_changes
