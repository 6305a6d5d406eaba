# k3s, with its own load balancer and its local volumes.
# The tests render and validate this file. It has never been run on k3s.
balancer:
  # ServiceLB opens port 7379 on every node, so the port is as public as the nodes are. Other regions use the address of one
  # node. To survive its loss, set `address` to a DNS name with the addresses of all nodes.
  internal: false
site:
  # A local volume ties its pod to one node. After the loss of that node, replace the volume (docs/kubernetes.md).
  storage: {className: local-path}
witness:
  storage: {className: local-path}
