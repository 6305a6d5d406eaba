# Enables the optional parts of the chart.
image: {pullSecrets: [{name: registry}]}
etcd: {endpoints: ["https://etcd:2379"], tlsSecret: etcd, user: meridian, passwordSecret: etcd}
certificates: {crlSecret: crl}
admin: {tokenSecret: tokens}
ipv6: true
hub:
  service: {annotations: {a: b}, annotationsPerHub: [{c: d}]}
  storage: {className: fast}
  secrets: [arbiter]
  podAnnotations: {a: b}
  podSpec: {nodeSelector: {a: b}, terminationGracePeriodSeconds: 90}
gateway:
  clientCaSecret: clients
  extraPorts: [{name: dns, port: 8600, protocol: UDP}]
networkPolicy:
  admin: []
  egress: [{ports: [{port: 53, protocol: UDP}]}]
