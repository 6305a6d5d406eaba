# The home region without standbys: two hubs and two gateways. Other regions list the addresses of the
# hubs' Services in hubAddresses.
region: us
etcd:
  endpoints: [http://etcd.us.example.org:2379]
hub:
  replicas: 2
