# Enables the optional parts of the chart.
image: {pullSecrets: [{name: registry}]}
etcd: {endpoints: ["https://etcd:2379"], tlsSecret: etcd, user: meridian, passwordSecret: etcd}
admin: {tokenSecret: tokens}
ipv6: true
managed:
  machines: [{name: a, address: a.example.org, annotations: {c: d}}]
  service: {annotations: {a: b}}
  storage: {className: fast}
  podSpec: {nodeSelector: {a: b}, terminationGracePeriodSeconds: 90}
gateway:
  secrets: [keytab]
  podAnnotations: {a: b}
  clientCaSecret: clients
  extraPorts: [{name: dns, port: 8600, protocol: UDP}]
networkPolicy:
  admin: []
  egress: [{ports: [{port: 53, protocol: UDP}]}]
