# One release runs one region. See docs/kubernetes.md.

# Required. It cannot change.
region: ""

# Where other regions reach this site or witness, as HOST or HOST:PORT. Default: the address of its load balancer.
# A site follows a change without a restart. A witness keeps the address with which it has joined, until its volume is replaced.
address: ""

image:
  # The image's repository. Only a published chart has a default.
  repository: ""
  # Default: the chart's version.
  tag: ""
  pullSecrets: []

# The addresses of sites of the installation to join. Without any, this release founds one.
join: []
# The copy of the Secret that `invite` has created for this region. Default: RELEASE-join-REGION.
joinSecret: ""

# The regions that may join. Each gets the Secret RELEASE-join-REGION. Removing an entry revokes its tokens,
# and so does deleting that Secret. Machines that have joined stay.
# A release that invites never founds an installation, so add this after the first install.
#   eu: {site: true}                    # a site admits its own gateways
#   ap: {witness: true}                 # or the full DNS name of its pod, if its release has another name or namespace
#   sa: {gateways: true, hosts: []}     # the names that their clients use. Default: those of this release's Service
invite: {}

# A label of your choice for one attempt to restore the archive in settings.archive, such as attempt-1.
# Nothing is restored if the site has data, or if an installation still writes to the archive. To try again, change the label.
restore: ""

# The keys of docs/reference/configuration.md, nested. Those of one region go under regions.NAME.
# Give every release the same: its ports follow from them, and it applies only its own part.
# A secret can come from site.secrets: gateway: {acl: {default_token: {file: /secrets/SECRET/KEY}}}.
# A protection, such as the archive, the audit log or ACLs, does not end when you remove it. Also name it: unset: [audit].
# For automatic failover with two sites and no witness, set arbiter.url to a bucket, and its credentials in site.envFrom.
# That bucket must be outside all sites, and must not be replicated asynchronously.
settings: {}
# Whether this release applies the settings of the whole installation. Default: true, unless it joins.
ownsSettings: null

# Clients whose credentials the site keeps in a Secret. These are the defaults:
#   app: {secret: RELEASE-client-app, namespace: THIS, days: 90, keepKey: false}
# In a region without a site, this lists the copies of such Secrets that the gateways renew. That needs keepKey at the site.
clients: {}

site:
  # 1 or 3, on different nodes. 0 for a region without a site.
  replicas: 3
  # Kubernetes refuses to change this later. Enlarge the claims themselves.
  storage:
    size: 20Gi
    className: ""
  # Secrets with the files that settings and options name. Each key is at /secrets/SECRET/KEY.
  secrets: []
  # Sources of environment variables, such as the credentials of a bucket: [{secretRef: {name: ...}}].
  envFrom: []
  # For example, to give the pods a role in your cloud.
  serviceAccountAnnotations: {}
  # Further options for `meridian init`, such as --user=root or --to-revision=1281.
  initOptions: []
  # An existing etcd cluster to use instead of running one, and the paths of its TLS files.
  etcd:
    endpoints: []
    ca: ""
    cert: ""
    key: ""
  # Every pod holds the whole keyspace in memory, and warns when that approaches its limit. Half of a site's is for etcd.
  resources:
    requests: {cpu: 500m, memory: 2Gi}
    limits: {memory: 2Gi}
  podLabels: {}
  podAnnotations: {}
  # Further fields of the pods, such as nodeSelector, tolerations or priorityClassName.
  podSpec: {}

witness:
  enabled: false
  storage:
    size: 5Gi
    className: ""
  resources:
    requests: {cpu: 100m, memory: 512Mi}
    limits: {memory: 512Mi}
  podLabels: {}
  podAnnotations: {}
  podSpec: {}

# Pods without a volume that only serve clients. A site's pods serve clients too.
gateways:
  replicas: 0
  # Above `replicas`, an autoscaler adds pods to keep their CPU usage at cpuPercent of the request.
  maxReplicas: 0
  cpuPercent: 70
  resources:
    requests: {cpu: 500m, memory: 1Gi}
    limits: {memory: 1Gi}
  podLabels: {}
  podAnnotations: {}
  podSpec: {}

# The Service for clients.
service:
  type: ClusterIP
  annotations: {}
  # Further names for the certificates of a site and its gateways.
  hosts: []

# The Service through which other regions reach TCP port 7379.
balancer:
  # With another type, set `address`.
  type: LoadBalancer
  # Whether to ask AWS, Google Cloud and Azure for a private address, which needs peered networks.
  # Elsewhere, add the annotation of your provider, or the address may be public.
  # Default: a new balancer is private, and an existing one stays as it is. Set it if you deploy the output of `helm template`,
  # which cannot see the existing balancer.
  internal: null
  # With the type NodePort, the port in `address`. Default: any free port.
  nodePort: null
  annotations: {}
  # Further fields, such as loadBalancerClass or loadBalancerSourceRanges.
  spec: {}

# Who may connect, as lists of NetworkPolicy peers. An empty list allows nobody.
networkPolicy:
  enabled: true
  clients:
    - podSelector: {}
  metrics:
    - namespaceSelector: {}
  # To port 7379, which always needs a machine's key or a token.
  regions:
    - namespaceSelector: {}
    - ipBlock: {cidr: 0.0.0.0/0}
    - ipBlock: {cidr: "::/0"}

monitoring:
  # These two need the Prometheus Operator.
  serviceMonitor: false
  # Some alerts compare sites. Turn them on only where Prometheus has the metrics of all regions.
  rules: false
  # A ConfigMap for Grafana's sidecar.
  dashboard: false
  # The labels by which Prometheus selects these objects.
  labels: {}
  # Where your team reads Meridian's repository, for the links to the runbook.
  docsUrl: ""

clusterDomain: cluster.local
# Set this if the primary addresses of pods are IPv6.
ipv6: false
