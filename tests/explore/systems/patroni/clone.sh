#!/bin/sh
# Makes a replica for Patroni, whose own method would send the data across the ocean uncompressed.
set -eu

for argument; do
  case $argument in
  --connstring=*) primary=${argument#*=} ;;
  --datadir=*) directory=${argument#*=} ;;
  esac
done
exec pg_basebackup --dbname "$primary" --pgdata "$directory" --checkpoint fast --no-sync --compress server-lz4 --wal-method fetch
