# Two gateways that connect directly to an etcd cluster.
region: us
etcd:
  endpoints: [http://etcd.us.example.org:2379]
gateway:
  config:
    node:
      memory_bytes: 1073741824
