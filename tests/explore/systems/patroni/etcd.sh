#!/bin/sh
# Runs one of three members of etcd, each of which is named after its region.
set -eu

members=
for region in iad lhr nrt; do members=$members,$region=http://$region.etcd.internal:2380; done
own=http://$FLY_REGION.etcd.internal

exec etcd --name "$FLY_REGION" --data-dir /data/etcd --initial-cluster "${members#,}" \
  --listen-peer-urls 'http://[::]:2380' --initial-advertise-peer-urls "$own:2380" \
  --listen-client-urls 'http://[::]:2379' --advertise-client-urls "$own:2379" \
  --heartbeat-interval 200 --election-timeout 1500 --enable-v2
