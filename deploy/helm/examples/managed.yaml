# The first site of an installation. Meridian runs its etcd. In other regions, omit `init`.
region: us
managed:
  machines:
    - {name: a, address: meridian-a.us.example.org, init: true}
gateway:
  replicas: 0
