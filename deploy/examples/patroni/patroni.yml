# The settings that all members share. run-member adds each member's addresses.
scope: example

etcd3:
  # Use the gateways in `hosts`, instead of discovering etcd's members.
  use_proxies: true

bootstrap:
  dcs:
    # retry_timeout must be longer than a move of the home, or the primary demotes itself.
    # Patroni requires loop_wait + 2 * retry_timeout <= ttl.
    ttl: 45
    loop_wait: 5
    retry_timeout: 20
    # The primary also outlasts a longer outage of the home, while it reaches all other members.
    failsafe_mode: true

postgresql:
  parameters:
    unix_socket_directories: ""
  authentication:
    superuser: {username: postgres}
    replication: {username: replicator}
  pg_hba:
    - host all all 127.0.0.0/8 scram-sha-256
    - host replication replicator 127.0.0.0/8 scram-sha-256
