# Runs the example of an API server behind Meridian, and installs the chart into that server.
source tests/deploy/lib.sh
need kube-apiserver kubectl helm etcd curl openssl
isolate
start_regions
deploy/examples/kubernetes/run-apiserver apiserver &>apiserver.log &
export KUBECONFIG=$PWD/apiserver/kubeconfig HOME=$PWD
eventually kubectl get --raw /readyz
eventually kubectl get namespace default

step "a watch and a resource version survive a switchover"
kubectl get configmaps --watch --output name &>watch.log &
kubectl create configmap before --output json >before.json
eventually grep before watch.log
switch_to_eu
kubectl create configmap after
eventually grep after watch.log
jq '.data.key = "new"' before.json | kubectl replace --filename -
prints Conflict kubectl replace --filename before.json

step "the chart installs, meets the restricted Pod Security Standard, and upgrades"
kubectl label namespace default pod-security.kubernetes.io/warn=restricted
chart=("$ARTIFACTS/meridian-$VERSION.tgz" --values deploy/helm/examples/site.yaml --set image.repository=meridian)
helm template meridian "${chart[@]}" | kubectl create --dry-run=server --warnings-as-errors --filename - >/dev/null
helm install meridian "${chart[@]}" >/dev/null
helm upgrade meridian "${chart[@]}" --set image.tag=next --set gateway.replicas=3 >notes

step "the commands in the chart's notes create the Secrets that the pods mount"
meridian pki init --dir ca >/dev/null
grep '^  ' notes | (cd ca && bash -e >/dev/null)
same "$(kubectl get secrets --field-selector type=Opaque --output 'jsonpath={.items[*].metadata.name}')" \
    "$(kubectl get statefulsets --output 'jsonpath={..projected.sources[*].secret.name}')"
