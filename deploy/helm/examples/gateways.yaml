# Two gateways that connect directly to an etcd cluster.
region: us
etcd:
  endpoints: [http://etcd.us.example.org:2379]
gateway:
  config:
    gateway:
      replica:
        history_bytes: 134217728
