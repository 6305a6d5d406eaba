# Runs the example of an API server behind Meridian.
source tests/deploy/lib.sh
need kube-apiserver kubectl etcd curl openssl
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
