# Azure Kubernetes Service.
# The tests render and validate this file. It has never been run on AKS.
balancer:
  annotations:
    # A pod needs the other regions in order to become ready, so the balancer must check only the port.
    service.beta.kubernetes.io/port_7379_health-probe_protocol: Tcp
site:
  # The smallest premium disks allow only 120 operations per second, and etcd waits for its disk at every write.
  storage: {className: managed-csi-premium, size: 128Gi}
  # For an archive in Blob Storage, with workload identity:
  # podLabels: {azure.workload.identity/use: "true"}
  # serviceAccountAnnotations: {azure.workload.identity/client-id: CLIENT_ID}
witness:
  storage: {className: managed-csi-premium}
