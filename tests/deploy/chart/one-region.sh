# The steps that need only the cluster `us`. They leave no installation behind.

render() { helm template meridian "$chart" --values "common.yaml,$1" "${@:2}"; }

check_manifests() {
    step "the API server accepts all values, under the restricted Pod Security Standard"
    local values
    helm lint --strict --quiet "$chart" --values common.yaml,us.yaml
    for values in us.yaml,invite.yaml ap.yaml "eu.yaml,settings.yaml,$repo/tests/deploy/chart/all-values.yaml"; do
        render "$values" | k us create --dry-run=server --warnings-as-errors --filename - >/dev/null
    done
    mkdir unpacked
    tar -xf "$chart" -C unpacked
    for values in unpacked/meridian/clouds/{eks,gke,aks,k3s}.yaml,{us,ap}.yaml; do
        render "$values" | k us create --dry-run=server --warnings-as-errors --filename - >/dev/null
    done
    prints 'azure-load-balancer-internal' render us.yaml
    omits 'internal' render us.yaml --set balancer.internal=false --show-only templates/services.yaml
    render us.yaml --set monitoring.rules=true,monitoring.serviceMonitor=true,monitoring.docsUrl=https://git.example.org >monitoring.yaml
    grep -q 'runbook_url: https://git.example.org/docs/runbook.md' monitoring.yaml
    prints 'site.replicas' render us.yaml --set site.replicas=2
    prints 'replica.* not allowed' render us.yaml --set gateways.replica=2
    prints 'address: other regions need it' render eu.yaml --set balancer.type=NodePort
    prints 'key_file is missing' render us.yaml --set settings.archive.url=s3://archive
    prints 'Move its keys to gateway.acl' render us.yaml --set settings.gateway.consul.acl.default_policy=deny
    prints 'Move its keys to gateway.acl' render us.yaml --set-json 'settings.regions.us.gateway.consul.acl={}'
    prints 'site.resources.limits.memory: 2Gi is less' render us.yaml --set site.resources.requests.memory=2.5Gi
    render us.yaml --set site.resources.requests.memory=8G,site.resources.limits.memory=8Gi >/dev/null
    render us.yaml --set site.resources.requests.memory=8Gi,site.resources.limits=null >/dev/null
}

keep_balancer() {
    step "an existing balancer stays public or private, unless the values decide"
    local private='azure-load-balancer-internal'
    services() { render us.yaml --set balancer.annotations=null --kube-context us --namespace kept --dry-run=server --show-only templates/services.yaml "$@"; }
    k us create namespace kept >/dev/null
    prints $private services
    services --set balancer.internal=false | k us apply --namespace kept --filename - >/dev/null
    omits $private services
    services --set balancer.internal=true | k us apply --namespace kept --filename - >/dev/null
    prints $private services
    omits $private services --set balancer.internal=false
    k us delete services --namespace kept --all >/dev/null
}

forget_installation() {
    k us delete pod client --grace-period 1 >/dev/null
    delete_volumes us
    k us delete secrets --selector app.kubernetes.io/managed-by=meridian >/dev/null
}

adopt() {
    step "a site adopts a cluster that has TLS and users"
    openssl req -x509 -subj /O=etcd -newkey ec -pkeyopt group:P-256 -noenc -keyout ca.key -out ca.crt \
        -addext subjectAltName=DNS:etcd.etcd.svc 2>/dev/null
    printf secret >password
    build_image etcd '["etcd"]' etcd etcdctl
    install -m 644 ca.{crt,key} images/etcd/rootfs
    k us create namespace etcd >/dev/null
    k us create deployment etcd --namespace etcd --image etcd -- etcd --data-dir /tmp/etcd --cert-file /ca.crt --key-file /ca.key \
        --listen-client-urls https://0.0.0.0:2379 --advertise-client-urls https://etcd.etcd.svc:2379 >/dev/null
    k us expose deployment etcd --namespace etcd --port 2379 >/dev/null
    direct() { k us exec --namespace etcd deployment/etcd -- etcdctl --endpoints https://etcd.etcd.svc:2379 --cacert /ca.crt "$@"; }
    eventually direct put old value
    direct user add root:secret >/dev/null
    direct auth enable &>/dev/null
    documented "Adopt an existing cluster"
    start_client us
    prints value client us etcdctl --user root:secret get old
    client us etcdctl --user root:secret put new value >/dev/null
    k us delete pod client --grace-period 1 >/dev/null

    step "the commands of leave.md give the cluster back, and leave nothing of the release"
    page=$repo/docs/leave.md documented Uninstall
    prints value direct --user root:secret get new
    same "$(direct --user root:secret get --prefix meridian/)" ""
    same "$(direct --user root:secret user list)" root
    omits meridian k us get statefulsets,persistentvolumeclaims,secrets --output name
    k us delete deployment etcd --namespace etcd >/dev/null
}

never_found_twice() {
    step "neither a reinstall nor the loss of all volumes founds a second installation, also with helm template"
    render us.yaml --set site.replicas=1,address= >rendered.yaml
    k us apply --filename rendered.yaml >/dev/null
    start_client us
    eventually client us etcdctl put first value
    k us delete --filename rendered.yaml --cascade=foreground >/dev/null
    render us.yaml --set site.replicas=1 | k us apply --filename - >/dev/null
    eventually prints value client us etcdctl get first
    delete_volumes us
    eventually has_event us 'founds no installation.*restore'
    has_pods us false

    k us delete secret meridian-state >/dev/null
    eventually client us etcdctl put second value
    same "$(client us etcdctl get first)" ""
    k us delete --filename rendered.yaml >/dev/null
    forget_installation
}

restore_only_when_asked() {
    step "a restore neither waits for an outage nor serves beside the old installation"
    local values=(--values common.yaml,us.yaml,settings.yaml --set 'settings.archive.url=s3://archive/single?endpoint=http://s3.example.org:8333')
    scale() { k us scale statefulset meridian --replicas "$1" >/dev/null; }
    create_archive_secrets us
    helm --kube-context us install meridian "$chart" "${values[@]}" --wait >/dev/null
    start_client us
    eventually prints 'Backup: Current' at us status
    eventually has_event us 'settings.regions.eu has no effect'
    upgrade us --set 'join={eu.example.org},ownsSettings=true'
    eventually has_event us 'the value `join` has no effect'
    upgrade us --set restore=early --set-json 'join=[]'
    eventually has_event us RestoreIgnored
    helm --kube-context us install second "$chart" "${values[@]}" --set restore=beside,site.replicas=1,balancer.annotations=null >/dev/null
    eventually has_event us 'second-0.*has given up the restore'

    scale 0
    k us wait pods/meridian-{0,1,2} --for delete --timeout 2m >/dev/null
    k us delete persistentvolumeclaim/data-meridian-0 >/dev/null
    scale 1
    eventually prints 'founds no installation' k us logs meridian-0
    upgrade us --set restore=wanted,site.replicas=1 --wait
    omits Founded k us logs second-0
    helm --kube-context us uninstall second --cascade foreground --wait >/dev/null
    upgrade us --set site.replicas=3
    for pod in meridian-{1,2}; do eventually has_event us "ForeignVolume.*$pod"; done
    has_pods us "true false false"
    replace us {persistentvolumeclaim/data-,pod/}meridian-{1,2}
    eventually has_pods us "true true true"
    helm --kube-context us uninstall meridian >/dev/null
    k us delete secrets archive consul bucket >/dev/null
    forget_installation
}
