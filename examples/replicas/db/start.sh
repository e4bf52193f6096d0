# Starts PostgreSQL: as the primary in the primary region, and as its replica in any other.
set -e

if [ "$(id -u)" = 0 ]; then
  mkdir -p "$PGDATA" /var/run/postgresql
  chown postgres "$PGDATA/.." "$PGDATA" /var/run/postgresql
  exec gosu postgres sh "$0"
fi

# The data gets its name when it is complete, so a start that was interrupted begins again.
if [ ! -s "$PGDATA/PG_VERSION" ]; then
  new=$PGDATA.new
  rm -rf "$new"
  if [ "$FLY_REGION" = "$PRIMARY_REGION" ]; then
    initdb --pgdata "$new" --auth-local trust --auth-host reject --encoding UTF8 --locale C
    # Only the apps of the organization are on the private network.
    printf 'host %s all fdaa::/16 trust\n' all replication >> "$new/pg_hba.conf"
    echo 'create table notes (id serial primary key, text text not null)' | postgres --single -D "$new" postgres
  else
    until pg_basebackup --host "$PRIMARY_REGION.$FLY_APP_NAME.internal" --pgdata "$new" --write-recovery-conf --checkpoint fast; do
      sleep 1
    done
  fi
  rmdir "$PGDATA"
  mv "$new" "$PGDATA"
fi

exec postgres -c listen_addresses='*' -c wal_keep_size=256MB
