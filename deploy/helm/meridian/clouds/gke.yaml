# Google Kubernetes Engine.
# The tests render and validate this file. It has never been run on GKE.
# The chart's own annotations give the balancer a private address that all regions of the VPC network can reach.
site:
  # SSDs. etcd waits for its disk at every write.
  storage: {className: premium-rwo}
  # For an archive in Cloud Storage, with Workload Identity:
  # serviceAccountAnnotations: {iam.gke.io/gcp-service-account: NAME@PROJECT.iam.gserviceaccount.com}
witness:
  storage: {className: premium-rwo, size: 10Gi}
