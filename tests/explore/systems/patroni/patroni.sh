#!/bin/sh
# Runs PostgreSQL under Patroni with its default timers. With SAFE=true, it is in strict synchronous mode.
# FIRST_PRIMARY names the region of the first primary; without it, the members race for that.
set -eu

# PostgreSQL does not run as root, which a Machine does if root owns its directory.
if [ "$(id -u)" = 0 ]; then
  chown postgres /data
  exec setpriv --reuid postgres --regid postgres --clear-groups sh "$0"
fi

for directory in /usr/lib/postgresql/*/bin; do PATH=$directory:$PATH; done
cp clone.sh /data
cd /data

# Prints the region of the member that has reached etcd first.
race() {
  key=http://$FLY_REGION.etcd.internal:2379/v2/keys/first-primary
  # The response to a loser has the status 412, which is no failure without --fail.
  curl --silent --max-time 2 --output /dev/null --request PUT --data "value=$FLY_REGION" "$key?prevExist=false" &&
    curl --silent --max-time 2 "$key?quorum=true" | grep -oP '"value":"\K\w+'
}

# A member that finds no primary looks again only after 10 s, so the others start when the first one is up.
if [ ! -f patroni.yml ]; then
  until winner=$(race); do sleep 0.2; done
  first=${FIRST_PRIMARY:-$winner}
  if [ "$first" != "$FLY_REGION" ]; then
    until curl --silent --fail --max-time 2 --output /dev/null "http://$first.db.internal:8008/primary"; do sleep 0.2; done
  fi
fi

# With `etcd3`, Patroni 3.0.2 loses writes in strict mode too: a primary that has hung takes the leader key back.
cat > patroni.yml <<END
scope: payments
name: $FLY_REGION
restapi: { listen: "[::]:8008", connect_address: "$FLY_REGION.db.internal:8008" }
etcd: { hosts: "iad.etcd.internal:2379,lhr.etcd.internal:2379,nrt.etcd.internal:2379" }
bootstrap:
  dcs:
    synchronous_mode: $SAFE
    synchronous_mode_strict: $SAFE
    postgresql:
      use_slots: false
      use_pg_rewind: true
      remove_data_directory_on_rewind_failure: true
      remove_data_directory_on_diverged_timelines: true
      # A commit that waits for a replica keeps its connection after the client has left.
      parameters: { max_connections: 300 }
  initdb: [no-sync, data-checksums, locale: C]
  post_init: psql --command "create table payments (reference text not null)"
postgresql:
  listen: "*:5432"
  connect_address: $FLY_REGION.db.internal:5432
  data_dir: /data/postgres
  pgpass: /data/pgpass
  authentication: { superuser: { username: postgres }, replication: { username: replicator } }
  parameters: { unix_socket_directories: /data, shared_buffers: 16MB }
  create_replica_methods: [clone]
  clone: { command: sh /data/clone.sh }
  pg_hba: [local all all trust, host all all all trust, host replication all all trust]
END

# A crash leaves these files, and another process may have their id by now.
rm -f postgres/postmaster.pid .s.PGSQL.5432.lock
exec patroni patroni.yml
