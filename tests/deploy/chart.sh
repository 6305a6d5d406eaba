# Validates the chart against the schemas of Kubernetes, then runs its pods.
source tests/deploy/lib.sh
need helm kubernetes-validate skopeo umoci etcd etcdctl openssl curl jq
isolate
chart=$ARTIFACTS/meridian-$VERSION.tgz
examples=$repo/deploy/helm/examples
# render NAMESPACE EXAMPLE [FLAG...]
render() { helm template meridian "$chart" --namespace "$1" --values "$examples/$2.yaml" --set image.repository=meridian "${@:3}"; }

step "schemas"
helm lint --strict --quiet "$chart" --values "$examples/gateways.yaml" --set image.repository=meridian
for example in gateways joined managed; do
    render default $example >$example.yaml
done
render default gateways --values "$repo/tests/deploy/all-values.yaml" >all.yaml
for kubernetes in 1.35 1.36 1.37; do
    kubernetes-validate --strict --quiet --kubernetes-version $kubernetes ./*.yaml
    # The validator only warns if it has no schema.
    not kubernetes-validate --strict --kubernetes-version $kubernetes - < <(sed s/minReadySeconds/wrong/ joined.yaml) >/dev/null
done
prints 'either gateway.tokenSecret' render default gateways --set gateway.tokenSecret=token

unpack_image "$arch"
mkdir ca
openssl req -x509 -subj /CN=ca -newkey ec -pkeyopt group:P-256 -noenc -keyout ca/ca.key -out ca/ca.crt 2>openssl.log
# Without a fixed address, a bridge changes it when ports are added.
ip link add pods up address 02:00:00:00:00:01 type bridge
ip address add 10.0.0.1/16 dev pods
printf '10.0.0.1 etcd.us.example.org\n127.0.0.1 localhost\n' >hosts
mount --bind hosts /etc/hosts
run() { render "$@" | python3 "$repo/tests/deploy/run_pods.py" >probes; }
wait_ready() { for url in $(<probes); do eventually curl -fsS --cacert "$ETCDCTL_CACERT" "$url"; done; }
client() { etcdctl --endpoints "https://$1.svc:2379" "${@:2}"; }
in_us() { nsenter --net --root --target "$(<us-meridian-a-0.pid)" --set{uid,gid}=65532 /usr/bin/meridian "$@"; }
token() { in_us token "$@" --json | jq -er '.tokens[0].token'; }

step "gateways that connect directly"
etcd --{listen,advertise}-client-urls=http://10.0.0.1:2379 &>etcd.log &
run direct gateways --set certificates.issuerRef.name=ca
export ETCDCTL_CACERT=ca/ca.crt
wait_ready
client meridian.direct put greeting hello
same "$(client meridian.direct endpoint health --cluster 2>&1 | grep -c 'is healthy')" 2
kill $(cat ./*.pid)

step "two sites, and gateways that join with one token"
run us managed
TOKEN=$(token --site eu) run eu managed --set-json 'managed.machines=[{"name": "a", "address": "meridian-a.eu.example.org"}]'
TOKEN=$(token --gateway ap --reusable --host meridian.ap.svc) run ap joined
in_us credentials app --out /var/tmp/app
app=us-meridian-a-0/var/tmp/app
export ETCDCTL_CACERT=$app/ca.crt ETCDCTL_CERT=$app/client.crt ETCDCTL_KEY=$app/client.key
wait_ready
client meridian.ap put greeting hello
eventually in_us move switchover --to eu --dry-run
in_us move switchover --to eu
same "$(client meridian.ap get greeting --print-value-only)" hello
client meridian.ap put greeting again
