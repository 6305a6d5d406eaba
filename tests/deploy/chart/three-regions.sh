# The steps on two sites, a witness and gateways. Each starts where the last has ended.

install_regions() {
    step "three regions, connected by one port"
    documented "Install the first region"
    documented "Add regions"
    documented "Connect clients"
    for region in us eu ap; do start_client $region; done
    wait_until_protected
    connect() { client ap timeout 3 bash -c "</dev/tcp/us.example.org/$1" 2>/dev/null; }
    connect 7379
    not connect 2379
    local nodes
    nodes=$(k us get pods --selector $site --output 'jsonpath={..nodeName}')
    same "$(k us get nodes $nodes --output json | jq '[.items[].metadata.labels["topology.kubernetes.io/zone"]] | unique | length')" 3
}

manage_secrets() {
    step "a site renews credentials, revokes tokens and reports a wrong setting"
    lasts_days() {
        k eu get secret meridian-client-other --namespace kube-public --output 'jsonpath={.data.tls\.crt}' |
            base64 --decode | openssl x509 -checkend $(($1 * 86400)) >/dev/null
    }
    upgrade eu --set clients.other.namespace=kube-public,clients.other.days=2,invite.sa.gateways=true,settings.regions.eu.log.levle=info
    eventually lasts_days 1
    not lasts_days 3
    prints ' sa ' at eu token --list
    eventually has_event eu 'did you mean log.level'
    upgrade eu --set clients.other.days=9,invite.sa=null,settings.regions.eu.log=null
    eventually lasts_days 8
    eventually omits ' sa ' at eu token --list
    prints ^no k eu auth can-i create secret/meridian-client-other --namespace kube-public --as system:serviceaccount:default:meridian
    prints ^no k eu auth can-i get secret/bucket --as system:serviceaccount:default:meridian

    step "a region without a site gets renewed certificates, and the page's login needs no shell"
    copy_lasts() { field ap secret/meridian-client-app '.data.tls\.crt' | base64 --decode | openssl x509 -checkend $((200 * 86400)); }
    not copy_lasts >/dev/null
    upgrade us --set clients.app.days=365
    eventually copy_lasts
    prints ^no k ap auth can-i get secret/meridian-join-ap --as system:serviceaccount:default:meridian-gateways
    prints ^no k ap auth can-i get secret/meridian-client-app --as system:serviceaccount:default:meridian-witness
    prints '^[0-9a-f]{64}$' at us status --print-token
}

change_address() {
    local pods balancer
    has_address() { same "$(at us status --json | jq -r '[.machines[] | select(.region == "us").site_address] | unique | join(" ")')" "$1:7379"; }
    pods=$(site_uids us)
    upgrade us --set address=wrong.example.org
    eventually has_event us 'wrong.example.org:7379 does not lead to this site'
    has_address us.example.org
    balancer=$(field us service/meridian-balancer '.status.loadBalancer.ingress[0].ip')
    upgrade us --set address=
    eventually has_address "$balancer"
    upgrade us --set address=us.example.org
    eventually has_address us.example.org
    same "$(site_uids us)" "$pods"
}

# Takes a pod of the home down, and keeps all new pods from starting until `uncordon_nodes`.
kill_pod() {
    k us cordon --selector kubernetes.io/os >/dev/null
    k us delete "pod/meridian-$1" >/dev/null
}
uncordon_nodes() { k us uncordon --selector kubernetes.io/os >/dev/null; }

# upgrade_with_dead_pod ORDINAL
upgrade_with_dead_pod() {
    local running
    running_uids() { k us get pods --selector $site --field-selector status.phase=Running --output 'jsonpath={.items[*].metadata.uid}'; }
    kill_pod "$1"
    running=$(running_uids)
    upgrade us --set-string "site.podLabels.round=$1"
    if [ "$1" = 2 ]; then
        eventually prints ^2 field us pod/meridian-2 .metadata.labels.round
    else
        eventually prints WaitsToStop k us get events --field-selector "involvedObject.uid=$(field us pod/meridian-2 .metadata.uid)"
    fi
    client us etcdctl put "dead/$1" value >/dev/null
    same "$(running_uids)" "$running"
    uncordon_nodes
    k us rollout status statefulset/meridian --timeout 3m >/dev/null
    wait_until_protected
}

upgrade_with_new_settings() {
    local epoch
    epoch=$(at us status --json | jq .overview.epoch)
    upgrade us --set-string site.podLabels.round=both --set settings.regions.us.log.level=info --wait
    eventually prints 'log.level +region us' at us config show
    eventually omits 'restart|not confirmed|cannot use' at us config show
    wait_until_protected
    # A site without a majority would have given the home away.
    same "$(at us status --json | jq .overview.epoch)" "$epoch"
}

scale_down_with_dead_pod() {
    kill_pod 1
    upgrade us --set site.replicas=1
    eventually has_event us 'cannot leave its site while another pod is down'
    omits 'meridian recover' at us status
    client us etcdctl put dead/surplus value >/dev/null
    uncordon_nodes
    upgrade us --set site.replicas=3
    eventually has_pods us "true true true"
    eventually omits Terminating k us get pods
    eventually has_pods us "true true true"
    wait_until_protected
}

change_settings() {
    documented "Change settings and back up"
    for region in us eu ap; do
        eventually prints true client $region curl -sS --cacert /credentials/ca.crt --cert /credentials/tls.crt --key /credentials/tls.key \
            --header "X-Consul-Token: $(<tokens.txt)" --request PUT https://meridian:8500/v1/kv/greeting
    done
    eventually prints 'zookeeper.listen +region eu' at us config show
    eventually omits 'restart|not confirmed|cannot use' at us config show
    same "$(field eu service/meridian '..port'), $(field us service/meridian '..port')" "8500 2379 2181, 8500 2379"
    wait_until_protected
}

upgrade_regions() {
    cp "$chart" meridian-next.tgz
    for region in eu us ap; do
        region=$region version=next documented Upgrade
        wait_until_protected
    done
}

roll_out_bad_image() {
    local untouched
    untouched=$(field us pod/meridian-1 .metadata.uid)
    upgrade us --set image.tag=bad
    responds() { client us curl -sS --max-time 2 "http://$(field us pod/meridian-2 .status.podIP):19380/$1"; }
    eventually prints :bad field us pod/meridian-2 '.spec.containers[0].image'
    eventually prints ^serving responds serving
    prints 'its etcd member' responds available
    prints 'disruption budget' k us drain "$(field us pod/meridian-1 .spec.nodeName)" --pod-selector $site --delete-emptydir-data --timeout 12s
    k us uncordon "$(field us pod/meridian-1 .spec.nodeName)" >/dev/null
    helm --kube-context us rollback meridian --wait >/dev/null
    same "$(field us pod/meridian-1 .metadata.uid)" "$untouched"
    wait_until_protected
}

drain_node() {
    local node
    node=$(field us pod/meridian-1 .spec.nodeName)
    k us drain "$node" --pod-selector $site --delete-emptydir-data --timeout 2m >/dev/null
    eventually has_pods us "true true true"
    not test "$(field us pod/meridian-1 .spec.nodeName)" = "$node"
    k us uncordon "$node" >/dev/null
    wait_until_protected
}

lose_volume() {
    local old
    old=$(uids us pod/meridian-0)
    documented "Replace a volume"
    eventually omits "$old" uids us pod/meridian-0
    eventually has_pods us "true true true"
    prints 'Joined the installation' k us logs meridian-0
    wait_until_protected
}

scale_site() {
    replicas=3 documented "Scale a site"
    eventually prints eu/meridian-2 at us status
    wait_until_protected
    replicas=1 documented "Scale a site"
    eventually has_pods eu true
    wait_until_protected
    eventually omits 'eu/meridian-[12]' at us config show --json
}

replace_all_pods() {
    is_home us
    replace us pods --selector $site
    eventually has_pods us "true true true"
    wait_until_protected
}

lose_home() {
    lose_cluster us
    eventually is_home eu
    # A new gateway needs neither the first region nor a protected one.
    k ap rollout restart deployment/meridian-gateways >/dev/null
    k ap rollout status deployment/meridian-gateways --timeout 3m >/dev/null
    has_pods eu true
}

rebuild_region() {
    start_cluster us
    restrict_cluster us
    create_archive_secrets us
    # Argo CD would install the old values first.
    helm --kube-context us install meridian "$chart" --values common.yaml,us.yaml,invite.yaml,settings.yaml >/dev/null
    eventually has_event us 'founds no installation.*rebuild-a-region'
    documented "Rebuild a region"
    eventually prints 'meridian recover' at us status
    documented "Rebuild a region" 2
    eventually has_pods us "true true true"
    wait_until_protected
}

restore_backup() {
    step "a restore after the loss of all volumes"
    local started
    dump() { client "$1" etcdctl get --prefix load/ --write-out json | jq -ce .kvs; }
    dump ap >before.json
    eventually at eu restore --all-sites --dry-run --to-revision "$(jq 'map(.mod_revision) | max' before.json)"
    started=$SECONDS
    documented "Restore a backup"
    echo "  the first region serves after $((SECONDS - started)) s"
    cat settings.yaml >>common.yaml
    documented "Add regions"
    wait_until_protected
    dump ap | cmp before.json -
    echo "  protected after $((SECONDS - started)) s, with all $(jq length before.json) keys"
}

remove_region() {
    step "a removed region keeps no token"
    make_home us
    documented "Remove a region"
    eventually omits ' eu ' at us token --list
    documented "Remove a region" 2
    eventually omits . k eu get persistentvolumeclaims,secrets --output name
    eventually client ap etcdctl put last value
}
