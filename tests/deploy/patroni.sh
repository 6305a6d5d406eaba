# Runs the Patroni example: moves the home, then the PostgreSQL primary.
source tests/deploy/lib.sh
for postgres in /usr/lib/postgresql/*/bin; do PATH=$PATH:$postgres; done
need patroni initdb psql etcd curl jq
isolate
start_regions
export PGPASSWORD=example-password
install -d -o nobody patroni
chown -R nobody alice
member() {
    HOME=$PWD/patroni setpriv --reuid=nobody --regid=nogroup --clear-groups \
        deploy/examples/patroni/run-member "$1" patroni &>"patroni-$1.log" &
}
sql() { psql --host "$1" --username postgres --no-align --tuples-only --command "$2"; }
renewals() { grep -c 'the leader with the lock' patroni-us.log; }
has_renewed() { (($(renewals) >= $1)); }

step "a primary in us and a replica in eu"
member us
primary=$!
eventually curl -fsS http://127.0.1.30:8008/leader
member eu
eventually curl -fsS http://127.0.2.30:8008/replica

step "the primary keeps its lock for longer than the TTL after a switchover"
started=$(sql 127.0.1.30 'select pg_postmaster_start_time()')
switch_to_eu
eventually has_renewed $(($(renewals) + 12))
same "$(sql 127.0.1.30 'select pg_postmaster_start_time()')" "$started"
not grep -Ei 'demot|failsafe mode is enabled' patroni-us.log
sql 127.0.1.30 'create table numbers as select 1 as n'

step "the replica takes over through the new home"
kill $primary
eventually sql 127.0.2.30 'insert into numbers values (2)'
same "$(sql 127.0.2.30 'select sum(n) from numbers')" 3
