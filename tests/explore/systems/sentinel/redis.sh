#!/bin/bash
# Runs a Redis server and a sentinel. With SAFE=true, the server syncs each write to its volume.
# Sentinel elects no first primary, so FIRST_PRIMARY names its region.
set -euo pipefail
cd /data

address_in() {
  until getent ahostsv6 "$1.$FLY_APP_NAME.internal" | awk 'NR == 1 { print $1 }'; do sleep 0.1; done
}

# Both programs record each failover in their files, so these are written only once. A Machine keeps its address.
configure() {
  local members=() region member primary
  for region in iad lhr nrt; do members+=("$(address_in "$region")"); done
  primary=$(address_in "$FIRST_PRIMARY")

  cat > server.conf <<END
bind $FLY_PRIVATE_IP
protected-mode no
replica-announce-ip $FLY_PRIVATE_IP
repl-diskless-sync-delay 0
repl-ping-replica-period 2
repl-timeout 10
END
  if [ "$SAFE" = true ]; then printf 'appendonly yes\nappendfsync always\n' >> server.conf; fi
  if [ "$primary" != "$FLY_PRIVATE_IP" ]; then echo "replicaof $primary 6379" >> server.conf; fi

  cat > sentinel.new <<END
bind $FLY_PRIVATE_IP
protected-mode no
sentinel announce-ip $FLY_PRIVATE_IP
sentinel monitor notes $primary 6379 2
sentinel down-after-milliseconds notes 5000
sentinel failover-timeout notes 4000
END
  # A sentinel would take 10 s to discover the replicas.
  for member in "${members[@]}"; do
    if [ "$member" != "$primary" ]; then echo "sentinel known-replica notes $member 6379" >> sentinel.new; fi
  done
  mv sentinel.new sentinel.conf
}

if [ ! -f sentinel.conf ]; then configure; fi

# The Machine ends, and is restarted, when either program ends.
trap 'jobs -p | xargs -r kill; wait' EXIT
redis-server /data/server.conf &
redis-sentinel /data/sentinel.conf &
wait -n
