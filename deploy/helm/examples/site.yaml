# A site with two hubs and two gateways. For the other site, change region and etcd. For a region that
# has only gateways, change region, and remove etcd and hub.
region: us
etcd:
  endpoints: [http://etcd.us.example.org:2379]
hub:
  replicas: 2

firstHome: us
sites:
  us: [meridian-hub-0.us.example.org:7379, meridian-hub-1.us.example.org:7379]
  eu: [meridian-hub-0.eu.example.org:7379, meridian-hub-1.eu.example.org:7379]
