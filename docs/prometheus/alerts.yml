# Alert rules for Prometheus. docs/guides/prometheus.md shows how to use them.
groups:
  - name: skein
    rules:
      - alert: SkeinNodeDown
        expr: up{job="skein"} == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Node {{ $labels.host }} in {{ $labels.region }} does not answer.
          description: >-
            `skein node list` shows whether the other nodes reach it. If they do not, look at the server and at
            the log of the node, and start it again. If the server is lost, run
            `skein node remove {{ $labels.host }}`.

      - alert: SkeinMetricsMissing
        expr: absent(up{job="skein"})
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Prometheus reads the metrics of no node, so the other alerts cannot fire.
          description: >-
            Look at the job `skein` in prometheus.yml and at its list of nodes. `skein node list --json` has
            their addresses.

      # Machines that autostop has stopped are normal: the next request starts them. Only an app that cannot
      # answer its clients is a fault.
      - alert: SkeinAppDown
        expr: |
          sum by (app) (rate(fly_edge_http_responses_count{status=~"5.."}[2m])) > 0
          unless on (app) sum by (app) (fly_instance_up) > 0
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: No Machine of the app {{ $labels.app }} runs, and its requests fail.
          description: >-
            `skein machines list -a {{ $labels.app }}` shows the Machines; `skein machines start ID` starts one.
            `skein logs -a {{ $labels.app }}` shows why they ended.

      - alert: SkeinServerErrors
        expr: |
          sum by (app) (rate(fly_edge_http_responses_count{status=~"5.."}[5m]))
            / sum by (app) (rate(fly_edge_http_responses_count[5m])) > 0.05
          and sum by (app) (rate(fly_edge_http_responses_count{status=~"5.."}[5m])) > 0.05
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $value | humanizePercentage }} of the requests to the app {{ $labels.app }} end with a server error.
          description: >-
            `skein explain ID` tells the reason for one request; ID is the response header fly-request-id.
            `skein logs -a {{ $labels.app }}` shows errors of the app itself.

      # Requests also wait while autostart starts a Machine, but rarely this long and not so many.
      - alert: SkeinRequestsWait
        expr: |
          (
            sum by (app) (rate(skein_edge_queue_wait_seconds_count[5m]))
            - sum by (app) (rate(skein_edge_queue_wait_seconds_bucket{le="2.5"}[5m]))
          ) / sum by (app) (rate(fly_edge_http_responses_count[5m])) > 0.05
          and (
            sum by (app) (rate(skein_edge_queue_wait_seconds_count[5m]))
            - sum by (app) (rate(skein_edge_queue_wait_seconds_bucket{le="2.5"}[5m]))
          ) > 0.05
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $value | humanizePercentage }} of the requests to the app {{ $labels.app }} wait longer than 2.5 s for
            a Machine.
          description: >-
            All Machines are at their `hard_limit`, or they start slowly. `skein explain ID` tells which; ID is the
            response header fly-request-id. Add Machines, or raise the limit in fly.toml.

      # The metric keeps its value until the next process ends, so only the first hour counts.
      - alert: SkeinMachineOutOfMemory
        expr: fly_instance_exit_oom == 1 unless fly_instance_exit_oom offset 1h == 1
        labels:
          severity: warning
        annotations:
          summary: A process of the app {{ $labels.app }} was killed because memory ran out.
          description: >-
            It ran in Machine {{ $labels.instance }} on node {{ $labels.host }}. `skein logs -a {{ $labels.app }}`
            shows its last output. Let the app use less memory, or move Machines to another server.

      # Ordered certificates are renewed long before, those with a lifetime of a week when two days or more are
      # left. Their whole life is below the first limit, so it counts only for certificates that were above it.
      - alert: SkeinCertificateExpires
        expr: |
          min by (app, hostname, source) (skein_certificate_expires_seconds) < 7 * 86400
            and min by (app, hostname, source) (max_over_time(skein_certificate_expires_seconds[6d])) > 7 * 86400
          or min by (app, hostname, source) (skein_certificate_expires_seconds) < 36 * 3600
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ if lt $value 0.0 }}The certificate of {{ $labels.hostname }} has expired.{{ else }}The certificate of
            {{ $labels.hostname }} expires in {{ $value | humanizeDuration }}.{{ end }}
          description: >-
            {{ if eq $labels.source "custom" }}Import a new one with
            `skein certs import {{ $labels.hostname }} -a {{ $labels.app }}`.{{ else }}Its renewal fails:
            `skein certs check {{ $labels.hostname }} -a {{ $labels.app }}` shows why.{{ end }}

      # From 75 % on, a node closes new connections of clients.
      - alert: SkeinFileDescriptors
        expr: process_open_fds{job="skein"} / process_max_fds > 0.6
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.host }} uses {{ $value | humanizePercentage }} of its file descriptors.
          description: >-
            From 75 % on, it closes new connections of clients. `skein doctor` on the server shows the limit. Raise
            `LimitNOFILE=` of the service, or add nodes.

      - alert: SkeinDiskFilling
        expr: 1 - skein_disk_free_bytes / skein_disk_size_bytes >= 0.85
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The disk of node {{ $labels.host }} is {{ $value | humanizePercentage }} full.
          description: >-
            When only its reserve is free, deploys, snapshots and backups to a directory fail there. `skein volumes list`
            and `skein images list` show what an app takes.

      - alert: SkeinInodesFilling
        expr: 1 - skein_disk_free_inodes / skein_disk_inodes >= 0.85
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The disk of node {{ $labels.host }} has used {{ $value | humanizePercentage }} of its inodes.
          description: >-
            Many small files fill a disk that has free space. `du --inodes` in `data_dir` shows where they are.

      - alert: SkeinVolumeBeyondSize
        expr: fly_volume_used_pct > 100
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Volume {{ $labels.id }} of {{ $labels.app }} has grown beyond its size.
          description: >-
            Nothing keeps it from filling the disk of node {{ $labels.host }}. See `skein volumes list -a {{ $labels.app }}`.

      - alert: SkeinLinkDown
        expr: sum by (host, region) (rate(skein_edge_relayed_count[2m])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Requests from node {{ $labels.host }} reach another node only through a third one.
          description: >-
            `skein node list`, asked at {{ $labels.host }}, shows that node as suspect. Check that the UDP port of
            `backhaul_bind` is open between all servers.

      - alert: SkeinPrivateLinkDown
        expr: max by (host, region, to) ({__name__=~"skein_wireguard_around|skein_wireguard_one_way"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Packets of the private network do not pass directly from {{ $labels.host }} to node {{ $labels.to }}.
          description: >-
            `skein node list --json` has the numbers of the nodes. Check that the UDP port of `wireguard_bind` is
            open between all servers.

      - alert: SkeinUdpDrops
        expr: |
          sum by (host, region) (rate(skein_udp_dropped[5m])) > 1
          and sum by (host, region) (rate(skein_udp_dropped[5m]))
            / sum by (host, region) (rate(skein_udp_datagrams[5m])) > 0.05
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.host }} drops {{ printf "%.0f" $value }} datagrams of UDP services per second.
          description: >-
            The label `reason` of skein_udp_dropped has the cause. With `no_machine`, no Machine runs or all are at
            their `hard_limit`: `skein machines list` shows them, and `skein explain ADDRESS:PORT` the decision for
            a client.

      - alert: SkeinDnsFails
        expr: |
          sum by (host, region) (rate(skein_dns_queries{outcome="failed"}[5m])) > 0.1
          and sum by (host, region) (rate(skein_dns_queries{outcome="failed"}[5m]))
            / sum by (host, region) (rate(skein_dns_queries[5m])) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Machines on node {{ $labels.host }} cannot look up names outside of the cluster.
          description: >-
            No name server answers. Check the table `[dns]` in node.toml and the name servers of the server.

      - alert: SkeinViewStale
        expr: skein_view_stale == 1 or increase(skein_view_skipped_changes[15m]) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Node {{ $labels.host }} could not apply a change to its view of the cluster.
          description: >-
            It routes requests without that change, and its log names the cause. If the other nodes are not
            affected, restart it.

      - alert: SkeinRegistryOutdated
        expr: skein_registry_outdated == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Node {{ $labels.host }} can't trust its cluster store and refuses the tokens of organizations.
          description: >-
            It is cut off, behind, restored, or differs from the leader. `skein node list` names the reason, and its
            log the next step.

      - alert: SkeinNodeOverloaded
        expr: rate(skein_edge_thread_delay_seconds_sum[5m]) / rate(skein_edge_thread_delay_seconds_count[5m]) > 0.05
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Requests wait {{ $value | humanizeDuration }} for a thread of node {{ $labels.host }}.
          description: >-
            Add nodes in {{ $labels.region }}, or send its clients elsewhere with
            `skein node drain {{ $labels.host }}`.

      # The few packets of an idle link say little.
      - alert: SkeinLinkLossy
        expr: >-
          rate(skein_backhaul_lost_packets[10m]) / (rate(skein_backhaul_sent_packets[10m]) > 1) > 0.02
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The link from {{ $labels.host }} to {{ $labels.peer }} loses {{ $value | humanizePercentage }} of its packets.
          description: Requests between these nodes take longer. `skein node check` measures all links.

      - alert: SkeinLinkSlow
        expr: skein_backhaul_rtt_seconds > 0.1 + 1.5 * quantile_over_time(0.5, skein_backhaul_rtt_seconds[1d])
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The round trip from {{ $labels.host }} to {{ $labels.peer }} has risen to {{ $value | humanizeDuration }}.
          description: The route has changed, or other traffic fills it. `skein node check` measures all links.

      - alert: SkeinLinkFull
        expr: rate(skein_backhaul_refused_requests[2m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The link from {{ $labels.host }} to {{ $labels.peer }} is offered more than it carries.
          description: Requests go to other regions, or fail with PL03. Run Machines of the busy apps near their clients.

      # The time of a sample is that of Prometheus' own clock.
      - alert: SkeinClockWrong
        expr: abs(skein_time_seconds - timestamp(skein_time_seconds)) > 3
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The clock of node {{ $labels.host }} is wrong by {{ $value | humanizeDuration }}.
          description: Check the time service of the server. Certificates and join tokens depend on the time.

      - alert: SkeinNodeCertificateExpires
        expr: skein_node_certificate_expires_seconds < 60 * 86400
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The certificate of node {{ $labels.host }} expires within 60 days, or has expired.
          description: >-
            After that, other nodes refuse its connections. The log of the node says why it does not renew its
            certificate, or that the cluster's CA expires: `skein keys rotate` replaces that.

      - alert: SkeinBackupFailing
        expr: max(skein_backup_failing) == 1
        for: 2h
        labels:
          severity: warning
        annotations:
          summary: The last backup has failed, has gaps or is overdue.
          description: '`skein backup list` names the cause, and `skein backup create` tries again.'
