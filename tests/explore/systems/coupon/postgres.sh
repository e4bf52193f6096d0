#!/bin/sh
# Runs one PostgreSQL with a table of coupons.
set -eu

# PostgreSQL does not run as root, which a Machine does if root owns its directory.
if [ "$(id -u)" = 0 ]; then
  chown postgres /data
  exec setpriv --reuid postgres --regid postgres --clear-groups sh "$0"
fi

for directory in /usr/lib/postgresql/*/bin; do PATH=$directory:$PATH; done
cd /data

# The data gets its name when it is complete, so a start that was interrupted begins again.
if [ ! -d postgres ]; then
  rm -rf new
  initdb --pgdata new --username postgres --auth reject --locale C --no-sync
  echo 'host all all fdaa::/16 trust' >> new/pg_hba.conf
  echo 'create table coupons (code text primary key, spent boolean not null default false)' | postgres --single -D new postgres
  mv new postgres
fi

# A crash leaves this file, and another process may have its id by now.
rm -f postgres/postmaster.pid
exec postgres -D postgres -c listen_addresses='*' -c unix_socket_directories= -c max_connections=300
