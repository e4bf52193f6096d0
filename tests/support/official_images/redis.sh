#!/bin/sh
# Stands in for the entry point of the official image of Redis, with the same demands on the Machine.
set -eu

[ "$1" = redis-server ] || exec "$@"

if [ "$(id -u)" = 0 ]; then
  chown -R redis .
  exec gosu redis "$0" "$@"
fi

# The official image is compiled with this default.
exec "$@" --protected-mode no
