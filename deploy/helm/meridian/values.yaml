# One release runs the nodes of one region. See docs/kubernetes.md.

# Required.
region: ""

image:
  # Required: the repository to which you have copied the image.
  repository: ""
  # Default: the chart's version.
  tag: ""
  pullSecrets: []

# Pods that set themselves up with `meridian init` or `join`, and run etcd. Set gateway.replicas to 0 with this. Of the
# values below, only hub.service, hub.storage, hub.resources, hub.podSpec and networkPolicy apply to them.
managed:
  # Each is {name: ..., address: HOST, annotations: {...}}; the annotations are for its Service. The first machine of the
  # installation also has `init: true`, which applies until the first `helm upgrade`. Use one or three for a site.
  machines: []
  # A Secret with the token of each machine that joins, under the machine's name.
  tokenSecret: meridian-tokens

# The region's own etcd cluster. Hubs connect to it. If no hubs are configured, gateways do.
etcd:
  endpoints: []
  # A Secret with ca.crt, tls.crt and tls.key. The certificate must have no common name.
  tlsSecret: ""
  # An etcd user with the role root, and a Secret with the key "password".
  user: ""
  passwordSecret: ""

# The hubs of every site, as REGION: [HOST:PORT, ...]. Use the same value in all regions.
sites: {}
# The site that is the initial home.
firstHome: ""
# Without sites: the hubs in the home region, as HOST:PORT. Default: the hubs of this release.
hubAddresses: []

# Each pod needs a Secret POD-tls with ca.crt, tls.crt and tls.key.
certificates:
  # If set, cert-manager creates these Secrets: {name: ..., kind: Issuer or ClusterIssuer}.
  # The issuers of all regions must have the same root CA.
  issuerRef: {}
  # Additional DNS names in the certificates that cert-manager issues for gateways.
  dnsNames: []
  # A Secret with the revocation list, ca.crl.
  crlSecret: ""

hub:
  # Use 2 or more in a region that has an etcd cluster.
  replicas: 0
  # Each hub has its own UDP Service, which all other regions must reach.
  service:
    type: LoadBalancer
    annotations: {}
    # Additional annotations for hub 0, hub 1 and so on, such as a fixed address or a DNS name.
    annotationsPerHub: []
  # The state of a site's hub. It includes up to 1 GiB of lost writes for each failover.
  storage:
    size: 5Gi
    className: ""
  # Any keys of docs/reference/configuration.md, such as {move: {durability: standby}}.
  config: {}
  # Additional Secrets, each mounted at /etc/meridian-secrets/NAME.
  secrets: []
  # Every node holds the whole keyspace in memory.
  resources:
    requests: {cpu: 500m, memory: 1Gi}
  podAnnotations: {}
  # Additional fields of the pod, such as nodeSelector, tolerations or priorityClassName.
  podSpec: {}

gateway:
  replicas: 2
  # A Secret with ca.crt. If set, clients need a certificate from this CA.
  clientCaSecret: ""
  service:
    type: ClusterIP
    annotations: {}
    # Gateways that are cut off from the home are not ready, but still serve stale reads. Set this to keep
    # them in the Service. Clients can then also reach a gateway that is still loading its replica.
    publishNotReadyAddresses: false
  # Ports of other frontends that `config` enables, such as {name: consul, port: 8500, protocol: TCP}.
  extraPorts: []
  # As for hubs.
  config: {}
  secrets: []
  resources:
    requests: {cpu: 500m, memory: 1Gi}
  podAnnotations: {}
  podSpec: {}

admin:
  # A Secret with the key "tokens": operators' tokens, one per line. `kubectl exec` needs none.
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
  # To hubs, from other regions. These links always need a node certificate.
  regions:
    - namespaceSelector: {}
    - ipBlock: {cidr: 0.0.0.0/0}
    - ipBlock: {cidr: "::/0"}
  # Egress rules, in addition to traffic within this release. If empty, egress is not restricted.
  egress: []

clusterDomain: cluster.local
# Set this if the primary addresses of pods are IPv6.
ipv6: false
