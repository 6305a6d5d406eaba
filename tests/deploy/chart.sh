# Installs the chart in three Kubernetes clusters, and operates it with helm and kubectl while a client writes.
# `cargo xtask chart` sets MERIDIAN_BIN. `cargo xtask test-dist` tests the released chart and image instead.
source tests/deploy/lib.sh
source tests/deploy/cluster/lib.sh
for tool in kubernetes kubectl helm; do PATH=$PATH:$repo/.meridian/tools/$tool/bin; done
need kube-apiserver kubectl helm etcd etcdctl nft openssl curl jq
enter_namespaces
prepare_clusters
for region in us eu ap; do start_cluster $region; done

if [ -v ARTIFACTS ]; then
    need skopeo umoci
    chart=$ARTIFACTS/meridian-$VERSION.tgz
    unpack_image "$arch"
    mv bundle images/meridian:first
else
    chart=$repo/deploy/helm/meridian
    ln -s "$MERIDIAN_BIN" meridian
    build_image meridian:first '["meridian", "run"]' ./meridian etcd etcdutl
fi
ln -s meridian:first images/meridian:next
build_image meridian:bad '["false"]' false
build_image tools '["sleep", "infinity"]' bash cat sleep timeout etcdctl
examples=$repo/deploy/helm/examples
image=(--set image.repository=meridian,image.tag=first)

# install EXAMPLE [FLAG...]
install() { helm install meridian "$chart" --values "$examples/$1.yaml" "${image[@]}" "${@:2}" >/dev/null; }
upgrade() { helm upgrade meridian "$chart" --reuse-values "$@" >/dev/null; }
secret() { kubectl create secret generic "$@" --dry-run=client --output json | kubectl apply --filename - >/dev/null; }
field() { kubectl get "$1" --output "jsonpath={$2}"; }
rolled_out() { kubectl rollout status "statefulset/$1" --timeout 4m >/dev/null; }
# at REGION ARGUMENT...: runs meridian on that region's machine.
at() { kubectl --kubeconfig "$1/kubeconfig" exec meridian-a-0 --container meridian -- meridian "${@:2}"; }
token() { at us token "$@" --json | jq -er '.tokens[0].token'; }
is_home() { [ "$(at "$1" status --json | jq -r .overview.home)" = "$1" ]; }
wait_until_protected() { eventually prints 'automatically and without losing' at us status; }

# machine REGION [FIELDS]: prints the flag for one machine with a public name.
machine() {
    echo "--set-json=managed.machines=[{\"name\": \"a\", \"address\": \"meridian-a.$1.example.org\", ${2-}
        \"annotations\": {\"external-dns.alpha.kubernetes.io/hostname\": \"meridian-a.$1.example.org\"}}]"
}

# Starts a pod with etcdctl, which uses the Secret `client`.
start_client() {
    kubectl create --filename "$repo/tests/deploy/client.yaml" >/dev/null
    kubectl wait pod/client --for condition=Ready --timeout 3m >/dev/null
}
client() { kubectl exec client -- "$@"; }

# under_load TITLE COMMAND...: runs the command while the client in ap writes, and requires every acknowledged write.
under_load() {
    step "$1"
    local prefix=load/$((++loads))/ writer
    use_cluster ap
    client bash -c "$(<"$repo/tests/deploy/writer.sh")" writer "$prefix" "/tmp/stop-$loads" >writes 2>writer.log &
    writer=$!
    eventually grep ^ok writes
    "${@:2}"
    use_cluster ap
    client bash -c ">/tmp/stop-$loads"
    wait $writer
    client etcdctl get --prefix --keys-only "$prefix" | sort >stored
    same "$(awk '/^ok/ {print $2}' writes | sort | comm -23 - stored)" ""
    awk '/^failed/ {failed++} /^ok/ {if (ok++ && $3 - last > pause) pause = $3 - last; last = $3}
        END {printf "  %d writes, %d failed, longest pause %.1f s\n", ok + failed, failed, pause}' writes
}
loads=0

step "the API server accepts all values, under the restricted Pod Security Standard"
for region in ap eu us; do
    use_cluster $region
    wait_for_cluster
    kubectl label namespace default pod-security.kubernetes.io/{enforce,warn}=restricted >/dev/null
done
direct=("$chart" --values "$examples/gateways.yaml" "${image[@]}")
helm lint --strict --quiet "${direct[@]}"
helm template "${direct[@]}" --values "$repo/tests/deploy/all-values.yaml" >all.yaml
kubectl create --dry-run=server --warnings-as-errors --filename all.yaml >/dev/null
prints 'unknown field' kubectl create --dry-run=server --filename - < <(sed s/minReadySeconds/wrong/ all.yaml)
prints 'either gateway.tokenSecret' helm template "${direct[@]}" --set gateway.tokenSecret=token

step "gateways that connect directly wait for their certificate"
kubectl create namespace etcd >/dev/null
kubectl create deployment etcd --namespace etcd --image meridian:first -- \
    etcd --data-dir /tmp/etcd --{listen,advertise}-client-urls=http://0.0.0.0:2379 >/dev/null
kubectl expose deployment etcd --namespace etcd --port 2379 >/dev/null
install gateways --set 'etcd.endpoints={http://etcd.etcd:2379}'
eventually prints 'meridian-gateway-tls.* not found' field pod/meridian-gateway-0 .status
# The names that cert-manager would certify.
names=$(helm template meridian "${direct[@]}" --set certificates.issuerRef.name=ca --show-only templates/certificates.yaml |
    kubectl label --local --filename - a=b --output json | jq -r '.spec.dnsNames | map("DNS:" + .) | join(",")')
openssl req -x509 -subj /CN=meridian -newkey ec -pkeyopt group:P-256 -noenc -keyout tls.key -out tls.crt -addext "subjectAltName=$names" 2>/dev/null
secret meridian-gateway-tls --from-file=tls.{crt,key}
secret client --from-file={ca.crt=tls.crt,tls.crt,tls.key}
start_client
rolled_out meridian-gateway
prints 'node started' kubectl logs meridian-gateway-0
client etcdctl put greeting hello >/dev/null
same "$(client etcdctl endpoint health --cluster 2>&1 | grep -c 'is healthy')" 2
helm uninstall meridian >/dev/null
kubectl delete deployment etcd --namespace etcd >/dev/null

step "a pod sees a changed Secret, cannot write to its image, and is killed if it ignores SIGTERM"
secret client --from-literal ca.crt=changed
eventually prints changed client cat /credentials/ca.crt
prints 'Read-only file system' client bash -c '>/var/tmp/file'
kubectl delete pod client --grace-period 1 --timeout 1m >/dev/null
prints 'client is killed' cat us/stand-ins.log

step "two sites, a witness, and gateways that join with one token"
install managed "$(machine us '"init": true,')"
eventually at us token --list
use_cluster eu
secret meridian-tokens --from-literal "a=$(token --site eu)"
install managed "$(machine eu)"
use_cluster ap
secret meridian-tokens --from-literal "a=$(token --witness ap --host meridian-a.ap.example.org)"
secret meridian-gateway-token --from-literal "token=$(token --gateway ap --reusable --host meridian.default.svc)"
install joined "$(machine ap)"
at us credentials app --out /var/tmp/app --json >app.json
secret client --from-literal={"ca.crt=$(jq -er .pem.ca app.json)","tls.crt=$(jq -er .pem.cert app.json)","tls.key=$(jq -er .pem.key app.json)"}
start_client
rolled_out meridian-gateway
wait_until_protected

step "only one port connects the regions"
connect() { client timeout 3 bash -c "</dev/tcp/$1/$2" 2>/dev/null; }
connect meridian-a.us.example.org 7379
connect meridian-a.ap.example.org 2379
not connect meridian-a.us.example.org 2379

upgrade_all() {
    for region in ap eu us; do
        use_cluster $region
        upgrade --set image.tag=next --wait
        [ $region != ap ] || rolled_out meridian-gateway
        rolled_out meridian-a
        wait_until_protected
    done
}
under_load "an upgrade, after which every pod has a new address" upgrade_all

bad_image() {
    local untouched
    untouched=$(field pod/meridian-gateway-0 .metadata.uid)
    kubectl set image statefulset/meridian-gateway meridian=meridian:bad >/dev/null
    eventually prints CrashLoopBackOff field pod/meridian-gateway-1 .status
    prints 'disruption budget' kubectl drain "$(field pod/meridian-gateway-0 .spec.nodeName)" --dry-run=server --timeout 4s \
        --delete-emptydir-data --pod-selector statefulset.kubernetes.io/pod-name=meridian-gateway-0
    kubectl set image statefulset/meridian-gateway meridian=meridian:next >/dev/null
    rolled_out meridian-gateway
    same "$(field pod/meridian-gateway-0 .metadata.uid)" "$untouched"
}
under_load "a bad image stops at the first gateway" bad_image

switchover() {
    # The upgrade has moved the home, because us has only one machine.
    is_home eu
    at us move switchover --to us >/dev/null
    wait_until_protected
}
under_load "a switchover" switchover

drain() {
    local node
    use_cluster eu
    node=$(field pod/meridian-a-0 .spec.nodeName)
    kubectl drain "$node" --delete-emptydir-data --timeout 2m >/dev/null
    rolled_out meridian-a
    not test "$(field pod/meridian-a-0 .spec.nodeName)" = "$node"
    wait_until_protected
}
under_load "a drained node of the standby" drain

lose_home() {
    is_home us
    lose_cluster us
    eventually is_home eu
}
under_load "the loss of the home's cluster" lose_home

not grep '^meridian' ./*/stand-ins.log
step "every pod of the chart passed its probes and stopped within its grace period"
