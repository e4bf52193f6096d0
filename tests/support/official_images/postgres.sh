#!/bin/bash
# Stands in for the entry point of the official image of PostgreSQL, with the same demands on the Machine.
set -euo pipefail

[ "$1" = postgres ] || exec "$@"

mkdir -p "$PGDATA"
chmod 700 "$PGDATA"
if [ "$(id -u)" = 0 ]; then
  chown -R postgres "$PGDATA" /var/run/postgresql
  exec gosu postgres "$0" "$@"
fi

if [ ! -s "$PGDATA/PG_VERSION" ]; then
  export PGUSER=${POSTGRES_USER:-postgres}
  database=${POSTGRES_DB:-$PGUSER}
  read -ra options <<<"${POSTGRES_INITDB_ARGS:-}"
  # The password comes through /dev/fd.
  initdb --username "$PGUSER" --pwfile <(echo "${POSTGRES_PASSWORD:?a new database needs a password}") "${options[@]}"
  echo "host all all all scram-sha-256" >>"$PGDATA/pg_hba.conf"

  # This first server has only a Unix socket, so no client sees the database before its scripts have run.
  pg_ctl start --wait --options "-c listen_addresses="
  [ "$database" = postgres ] || psql --dbname postgres --command "create database \"$database\""
  for script in /docker-entrypoint-initdb.d/*.sql; do
    [ ! -e "$script" ] || psql --dbname "$database" --set ON_ERROR_STOP=1 --file "$script"
  done
  pg_ctl stop --wait --mode fast
fi

exec "$@"
