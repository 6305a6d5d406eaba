# Validates the chart against the schemas of Kubernetes, then runs its pods.
source tests/deploy/lib.sh
need helm kubernetes-validate skopeo umoci etcd etcdctl openssl curl
isolate
chart=$ARTIFACTS/meridian-$VERSION.tgz
examples=$repo/deploy/helm/examples
# render NAMESPACE EXAMPLE [FLAG...]
render() { helm template meridian "$chart" --namespace "$1" --values "$examples/$2.yaml" --set image.repository=meridian "${@:3}"; }

step "schemas"
helm lint --strict --quiet "$chart" --values "$examples/site.yaml" --set image.repository=meridian
for example in gateways hubs site managed; do
    render default $example >$example.yaml
done
render default site --values "$repo/tests/deploy/all-values.yaml" >all.yaml
for kubernetes in 1.35 1.36 1.37; do
    kubernetes-validate --strict --quiet --kubernetes-version $kubernetes ./*.yaml
    # The validator only warns if it has no schema.
    not kubernetes-validate --strict --kubernetes-version $kubernetes - < <(sed s/minReadySeconds/wrong/ site.yaml) >/dev/null
done
prints 'one address for each' render default site --set hub.replicas=3

unpack_image "$arch"
meridian pki init --dir ca >/dev/null
# Without a fixed address, a bridge changes it when ports are added.
ip link add pods up address 02:00:00:00:00:01 type bridge
ip address add 10.0.0.1/16 dev pods
ip address add 10.0.0.2/16 dev pods
printf '10.0.0.1 etcd.us.example.org\n10.0.0.2 etcd.eu.example.org\n127.0.0.1 localhost\n' >hosts
mount --bind hosts /etc/hosts
for n in 1 2; do
    etcd --data-dir etcd-$n --initial-cluster-token $n --listen-peer-urls http://127.0.0.$n:2380 \
        --{listen,advertise}-client-urls=http://10.0.0.$n:2379 &>etcd-$n.log &
done
run() { render "$@" --set certificates.issuerRef.name=ca | python3 "$repo/tests/deploy/run_pods.py" >>probes; }
wait_ready() { for url in $(<probes); do eventually curl -fsS --cacert ca/ca.crt "$url"; done; }
client() { etcdctl --cacert ca/ca.crt --endpoints "https://meridian.$1.svc:2379" "${@:2}"; }

step "two sites and a region of gateways"
run us site
run eu site --set region=eu --set 'etcd.endpoints={http://etcd.eu.example.org:2379}'
run ap site --set region=ap --set hub.replicas=0
wait_ready
client ap put greeting hello
in_hub() { nsenter --all --root --target "$(<us-meridian-hub-0.pid)" --set{uid,gid}=65532 /usr/bin/meridian "$@"; }
eventually in_hub move switchover --to eu --dry-run
in_hub move switchover --to eu
same "$(client us get greeting --print-value-only)" hello
client us put greeting again
kill $(cat ./*.pid)
rm probes ./*.pid

step "gateways without a hub, and hubs without sites"
etcd --data-dir etcd-3 --listen-peer-urls http://127.0.0.3:2380 --{listen,advertise}-client-urls=http://10.0.0.1:3379 &>etcd-3.log &
for example in gateways hubs; do
    run $example $example --set 'etcd.endpoints={http://10.0.0.1:3379}'
    wait_ready
    client $example put greeting hello
    same "$(client $example endpoint health --cluster 2>&1 | grep -c 'is healthy')" 2
done
