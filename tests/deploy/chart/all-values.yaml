# The values that docs/kubernetes.md does not use.
image: {pullSecrets: [{name: registry}]}
joinSecret: token
address: "node.example.org:30379"
clients:
  other: {namespace: kube-public, secret: etcd, days: 7}
settings:
  gateway:
    consul: {dns: ":8600", dns_tls: {listen: ":8853"}}
    nacos: {listen: ":8848"}
    zookeeper: {http: ":8080"}
site:
  storage: {className: fast}
  serviceAccountAnnotations: {role: backup}
  etcd: {endpoints: [https://a:2379, https://b:2379], cert: /secrets/etcd/tls.crt, key: /secrets/etcd/tls.key}
  podLabels: {azure.workload.identity/use: "true"}
  podAnnotations: {team: storage}
  podSpec: {nodeSelector: {disk: ssd}}
service: {type: NodePort, hosts: [etcd.example.org]}
balancer:
  nodePort: 30379
  spec: {loadBalancerSourceRanges: [198.51.100.0/24]}
monitoring: {dashboard: true}
ipv6: true
