#!/bin/sh
# `start` runs this host's PostgreSQL: as the primary in the primary region, and as its replica in any other.
# `promote` makes a replica a primary. With SYNCHRONOUS=true, a commit waits for a replica.
set -eu

# PostgreSQL does not run as root, which a Machine does if root owns its directory.
if [ "$(id -u)" = 0 ]; then
  chown postgres /data
  exec setpriv --reuid postgres --regid postgres --clear-groups sh "$0" "$@"
fi

for directory in /usr/lib/postgresql/*/bin; do PATH=$directory:$PATH; done
export PGDATA=/data/postgres

if [ "$1" = promote ]; then exec pg_ctl promote; fi

# The data gets its name when it is complete, so a start that was interrupted begins again.
if [ ! -d $PGDATA ]; then
  rm -rf $PGDATA.new
  if [ "$FLY_REGION" = "$PRIMARY_REGION" ]; then
    initdb --pgdata $PGDATA.new --username postgres --auth reject --locale C --no-sync
    # Only the apps of the organization are on the private network.
    printf 'host %s all fdaa::/16 trust\n' all replication >> $PGDATA.new/pg_hba.conf
    echo 'create table orders (id serial primary key, item text not null)' | postgres --single -D $PGDATA.new postgres
  else
    until pg_basebackup --host "$PRIMARY_REGION.$FLY_APP_NAME.internal" --username postgres --pgdata $PGDATA.new \
      --write-recovery-conf --checkpoint fast --no-sync --compress server-gzip:1 --wal-method fetch; do
      sleep 0.5
    done
  fi
  mv $PGDATA.new $PGDATA
fi

standbys=
if [ "${SYNCHRONOUS:-}" = true ] && [ "$FLY_REGION" = "$PRIMARY_REGION" ]; then standbys='*'; fi
# A crash leaves this file, and another process may have its id by now.
rm -f $PGDATA/postmaster.pid
exec postgres -c listen_addresses='*' -c unix_socket_directories= -c wal_keep_size=256MB \
  -c synchronous_standby_names="$standbys"
