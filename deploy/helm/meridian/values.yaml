# One release runs the nodes of one region. See docs/kubernetes.md.

# Required, except for pods that join: their token names the region.
region: ""

image:
  # Required: the repository to which you have copied the image.
  repository: ""
  # Default: the chart's version.
  tag: ""
  pullSecrets: []

# The machines of a site, or a witness. They set themselves up with `meridian init` or `join`, and run etcd.
managed:
  # Each is {name: ..., address: HOST, annotations: {...}}; the annotations are for its Service. The first machine of the
  # installation also has `init: true`, which applies until the first `helm upgrade`. Use one or three for a site.
  machines: []
  # A Secret with the token of each machine that joins, under the machine's name.
  tokenSecret: meridian-tokens
  # Each machine has its own Service, which all regions must reach.
  service:
    type: LoadBalancer
    annotations: {}
  storage:
    size: 5Gi
    className: ""
  # Every node holds the whole keyspace in memory.
  resources:
    requests: {cpu: 500m, memory: 1Gi}
  # Additional fields of the pod, such as nodeSelector, tolerations or priorityClassName.
  podSpec: {}

# For direct gateways, without an installation: your etcd cluster.
etcd:
  endpoints: []
  # A Secret with ca.crt, tls.crt and tls.key. The certificate must have no common name.
  tlsSecret: ""
  # An etcd user with the role root, and a Secret with the key "password".
  user: ""
  passwordSecret: ""

# Direct gateways need a Secret RELEASE-gateway-tls with tls.crt and tls.key.
certificates:
  # If set, cert-manager creates it: {name: ..., kind: Issuer or ClusterIssuer}.
  issuerRef: {}
  # Additional DNS names in that certificate.
  dnsNames: []

gateway:
  replicas: 2
  # To join an installation: a Secret with a reusable token under the key "token". Otherwise set etcd.endpoints.
  tokenSecret: ""
  # For direct gateways: a Secret with ca.crt. If set, clients need a certificate from this CA.
  clientCaSecret: ""
  service:
    type: ClusterIP
    annotations: {}
    # Gateways that are cut off from the home are not ready, but still serve stale reads. Set this to keep
    # them in the Service. Clients can then also reach a gateway that is still loading its replica.
    publishNotReadyAddresses: false
  # Ports of other frontends, such as {name: consul, port: 8500, protocol: TCP}.
  extraPorts: []
  # For direct gateways: any keys of docs/reference/configuration.md. An installation has `meridian config set`.
  config: {}
  # Additional Secrets, each mounted at /etc/meridian-secrets/NAME.
  secrets: []
  resources:
    requests: {cpu: 500m, memory: 1Gi}
  podAnnotations: {}
  podSpec: {}

admin:
  # A Secret with the key "tokens": operators' tokens for gateways, one per line. `kubectl exec` needs none.
  tokenSecret: ""

# Who may connect, as lists of NetworkPolicy peers. An empty list allows nobody.
networkPolicy:
  enabled: true
  # To the client ports of gateways. Default: this namespace.
  clients:
    - podSelector: {}
  # To the admin port, which also serves the metrics.
  admin:
    - podSelector: {}
  # To managed machines, from other regions. These ports always need a machine's key or a token.
  regions:
    - namespaceSelector: {}
    - ipBlock: {cidr: 0.0.0.0/0}
    - ipBlock: {cidr: "::/0"}
  # Egress rules of gateways, in addition to traffic within this release. If empty, egress is not restricted.
  egress: []

clusterDomain: cluster.local
# Set this if the primary addresses of pods are IPv6. Only direct gateways support that.
ipv6: false
