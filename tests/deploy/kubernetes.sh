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
chart=("$ARTIFACTS/meridian-$VERSION.tgz" --values deploy/helm/examples/managed.yaml --set gateway.replicas=2,gateway.tokenSecret=token --set image.repository=meridian)
helm template meridian "${chart[@]}" | kubectl create --dry-run=server --warnings-as-errors --filename - >/dev/null
helm install meridian "${chart[@]}" >/dev/null
helm upgrade meridian "${chart[@]}" --set image.tag=next --set gateway.replicas=3 >notes

step "the command in the chart's notes creates the Secret that the gateways read"
grep '^  ' notes | bash -e >/dev/null
same "$(kubectl get secrets --field-selector type=Opaque --output 'jsonpath={.items[*].metadata.name}')" \
    "$(kubectl get statefulsets --output 'jsonpath={..secretKeyRef.name}')"
