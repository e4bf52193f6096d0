# Tests of the alert rules: promtool test rules tests/acceptance/prometheus/alerts.yml
rule_files: [../../../docs/prometheus/alerts.yml]
evaluation_interval: 30s

tests:
  - name: no alert in normal operation
    interval: 30s
    input_series:
      # A node restarts for an upgrade, within a minute.
      - series: up{job="skein", host="iad-1", region="iad"}
        values: 1x20 0 0 1x400
      # Autostop stops the only Machine, and a request starts it again. One request in a hundred fails.
      - series: fly_instance_up{app="shop", instance="1", host="iad-1", region="iad"}
        values: 1x10 0x100 1x300
      - series: fly_edge_http_responses_count{app="shop", host="iad-1", region="iad", status="200"}
        values: 0+99x422
      - series: fly_edge_http_responses_count{app="shop", host="iad-1", region="iad", status="502"}
        values: 0x130 0+1x291
      # The app of a small site fails once, while it has no other requests.
      - series: fly_edge_http_responses_count{app="blog", host="iad-1", region="iad", status="500"}
        values: 0x100 1x321
      # Requests wait for a Machine that starts in a second.
      - series: skein_edge_queue_wait_seconds_count{app="shop", host="iad-1", region="iad"}
        values: 0+10x422
      - series: skein_edge_queue_wait_seconds_bucket{app="shop", host="iad-1", region="iad", le="2.5"}
        values: 0+10x422
      # A process ran out of memory at the start.
      - series: fly_instance_exit_oom{app="shop", instance="1", host="iad-1", region="iad"}
        values: 1x422
      # A certificate with a lifetime of six days.
      - series: skein_certificate_expires_seconds{app="shop", hostname="www.example.org", source="acme", host="iad-1", region="iad"}
        values: 518400-30x422
      # Scanners send to a UDP port without a Machine.
      - series: skein_udp_dropped{reason="no_machine", job="skein", host="iad-1", region="iad"}
        values: 0+5x422
      - series: skein_udp_datagrams{direction="in", job="skein", host="iad-1", region="iad"}
        values: 0+5x422
      - series: process_open_fds{job="skein", host="iad-1", region="iad"}
        values: 5000x422
      - series: process_max_fds{job="skein", host="iad-1", region="iad"}
        values: 10000x422
      # The clock is a second ahead, and work waits a millisecond for a thread.
      - series: skein_time_seconds{job="skein", host="iad-1", region="iad"}
        values: 1+30x422
      - series: skein_edge_thread_delay_seconds_sum{job="skein", host="iad-1", region="iad"}
        values: 0+0.06x422
      - series: skein_edge_thread_delay_seconds_count{job="skein", host="iad-1", region="iad"}
        values: 0+60x422
      - series: skein_view_stale{job="skein", host="iad-1", region="iad"}
        values: 0x422
      - series: skein_registry_outdated{job="skein", host="iad-1", region="iad"}
        values: 0x422
      - series: skein_view_skipped_changes{job="skein", host="iad-1", region="iad"}
        values: 0x422
      - series: skein_node_certificate_expires_seconds{job="skein", host="iad-1", region="iad"}
        values: 300000000-30x422
    promql_expr_test:
      # Only the alert for the process without memory ever fires, and after two hours it has ended.
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing", alertname!="SkeinMachineOutOfMemory"}[210m]))
        eval_time: 210m
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 120m

  - name: faults that concern a node
    interval: 30s
    input_series:
      - series: up{job="skein", host="iad-1", region="iad"}
        values: 1x60
      - series: up{job="skein", host="lhr-1", region="lhr"}
        values: 1x10 0x50
      - series: process_open_fds{job="skein", host="iad-1", region="iad"}
        values: 7000x60
      - series: process_max_fds{job="skein", host="iad-1", region="iad"}
        values: 10000x60
      - series: skein_edge_relayed_count{host="iad-1", region="iad"}
        values: 0+1x60
      - series: skein_wireguard_around{to="2", via="3", job="skein", host="iad-1", region="iad"}
        values: 1x60
      - series: skein_udp_dropped{reason="no_machine", job="skein", host="iad-1", region="iad"}
        values: 0+60x60
      - series: skein_udp_datagrams{direction="in", job="skein", host="iad-1", region="iad"}
        values: 0+600x60
      - series: skein_dns_queries{outcome="failed", job="skein", host="iad-1", region="iad"}
        values: 0+30x60
      - series: skein_dns_queries{outcome="answered", job="skein", host="iad-1", region="iad"}
        values: 0+30x60
      - series: skein_time_seconds{job="skein", host="iad-1", region="iad"}
        values: 5+30x60
      - series: skein_edge_thread_delay_seconds_sum{job="skein", host="iad-1", region="iad"}
        values: 0+9x60
      - series: skein_edge_thread_delay_seconds_count{job="skein", host="iad-1", region="iad"}
        values: 0+60x60
      - series: skein_view_stale{job="skein", host="iad-1", region="iad"}
        values: 1x60
      - series: skein_registry_outdated{job="skein", host="iad-1", region="iad"}
        values: 1x60
      - series: skein_node_certificate_expires_seconds{job="skein", host="iad-1", region="iad"}
        values: 2600000-30x60
    promql_expr_test:
      - expr: count by (alertname, host) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SkeinNodeDown", host="lhr-1"}', value: 1}
          - {labels: '{alertname="SkeinFileDescriptors", host="iad-1"}', value: 1}
          - {labels: '{alertname="SkeinLinkDown", host="iad-1"}', value: 1}
          - {labels: '{alertname="SkeinPrivateLinkDown", host="iad-1"}', value: 1}
          - {labels: '{alertname="SkeinUdpDrops", host="iad-1"}', value: 1}
          - {labels: '{alertname="SkeinDnsFails", host="iad-1"}', value: 1}
          - {labels: '{alertname="SkeinViewStale", host="iad-1"}', value: 1}
          - {labels: '{alertname="SkeinRegistryOutdated", host="iad-1"}', value: 1}
          - {labels: '{alertname="SkeinNodeOverloaded", host="iad-1"}', value: 1}
          - {labels: '{alertname="SkeinClockWrong", host="iad-1"}', value: 1}
          - {labels: '{alertname="SkeinNodeCertificateExpires", host="iad-1"}', value: 1}
    alert_rule_test:
      - alertname: SkeinFileDescriptors
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: skein, host: iad-1, region: iad}
            exp_annotations:
              summary: Node iad-1 uses 70% of its file descriptors.
              description: >-
                From 75 % on, it closes new connections of clients. `skein doctor` on the server shows the limit.
                Raise `LimitNOFILE=` of the service, or add nodes.

  - name: faults that concern an app
    interval: 30s
    input_series:
      - series: up{job="skein", host="iad-1", region="iad"}
        values: 1x60
      # The only Machine of `shop` is stopped, and that of `till` was on a node that died.
      - series: fly_instance_up{app="shop", instance="1", host="iad-1", region="iad"}
        values: 1x10 0x50
      - series: fly_instance_up{app="till", instance="2", host="lhr-1", region="lhr"}
        values: 1x10 stale
      - series: fly_instance_up{app="blog", instance="3", host="iad-1", region="iad"}
        values: 1x60
      - series: fly_edge_http_responses_count{app="shop", host="iad-1", region="iad", status="503"}
        values: 0x10 0+1x50
      - series: fly_edge_http_responses_count{app="till", host="iad-1", region="iad", status="502"}
        values: 0x10 0+1x50
      # One request in ten of `blog` fails, and one in ten waits too long.
      - series: fly_edge_http_responses_count{app="blog", host="iad-1", region="iad", status="200"}
        values: 0+90x60
      - series: fly_edge_http_responses_count{app="blog", host="iad-1", region="iad", status="500"}
        values: 0+10x60
      - series: skein_edge_queue_wait_seconds_count{app="blog", host="iad-1", region="iad"}
        values: 0+50x60
      - series: skein_edge_queue_wait_seconds_bucket{app="blog", host="iad-1", region="iad", le="2.5"}
        values: 0+40x60
      - series: fly_instance_exit_oom{app="blog", instance="3", host="iad-1", region="iad"}
        values: 0x20 1x40
    promql_expr_test:
      - expr: count by (alertname, app) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SkeinAppDown", app="shop"}', value: 1}
          - {labels: '{alertname="SkeinAppDown", app="till"}', value: 1}
          - {labels: '{alertname="SkeinServerErrors", app="blog"}', value: 1}
          - {labels: '{alertname="SkeinRequestsWait", app="blog"}', value: 1}
          - {labels: '{alertname="SkeinMachineOutOfMemory", app="blog"}', value: 1}

  - name: certificates
    interval: 1m
    input_series:
      - series: up{job="skein", host="iad-1", region="iad"}
        values: 1x180
      # Two nodes report a certificate of 90 days that is not renewed, from 7 days and an hour before its end.
      - series: skein_certificate_expires_seconds{app="shop", hostname="shop.example.org", source="custom", host="iad-1", region="iad"}
        values: 608400-60x180
      - series: skein_certificate_expires_seconds{app="shop", hostname="shop.example.org", source="custom", host="lhr-1", region="lhr"}
        values: 608400-60x180
      # Certificates of six days that are not renewed, from 37 hours and from two hours before their end.
      - series: skein_certificate_expires_seconds{app="shop", hostname="api.example.org", source="acme", host="iad-1", region="iad"}
        values: 133200-60x180
      - series: skein_certificate_expires_seconds{app="shop", hostname="old.example.org", source="acme", host="iad-1", region="iad"}
        values: 7200-60x180
    promql_expr_test:
      - expr: count by (hostname) (ALERTS{alertstate="firing"})
        eval_time: 59m
        exp_samples: [{labels: '{hostname="old.example.org"}', value: 1}]
    alert_rule_test:
      - alertname: SkeinCertificateExpires
        eval_time: 3h
        exp_alerts:
          - exp_labels: {severity: warning, app: shop, hostname: shop.example.org, source: custom}
            exp_annotations:
              summary: The certificate of shop.example.org expires in 6d 22h 0m 0s.
              description: Import a new one with `skein certs import shop.example.org -a shop`.
          - exp_labels: {severity: warning, app: shop, hostname: api.example.org, source: acme}
            exp_annotations:
              summary: The certificate of api.example.org expires in 1d 10h 0m 0s.
              description: "Its renewal fails: `skein certs check api.example.org -a shop` shows why."
          - exp_labels: {severity: warning, app: shop, hostname: old.example.org, source: acme}
            exp_annotations:
              summary: The certificate of old.example.org has expired.
              description: "Its renewal fails: `skein certs check old.example.org -a shop` shows why."

  - name: a backup that fails once, and one that keeps failing
    interval: 1m
    input_series:
      - series: up{job="skein", host="iad-1", region="iad"}
        values: 1x300
      - series: skein_backup_failing{host="iad-1", region="iad"}
        values: 1x60 0x60 1x180
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 3h
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5h
        exp_samples: [{labels: '{alertname="SkeinBackupFailing"}', value: 1}]

  - name: a good link that becomes lossy, slow and full
    interval: 1m
    input_series:
      - series: up{job="skein", host="iad-1", region="iad"}
        values: 1x90
      - series: skein_backhaul_sent_packets{host="iad-1", peer="lhr-1"}
        values: 0+1000x90
      - series: skein_backhaul_lost_packets{host="iad-1", peer="lhr-1"}
        values: 0+5x59 300+50x30
      - series: skein_backhaul_rtt_seconds{host="iad-1", peer="lhr-1"}
        values: 0.08x59 0.3x30
      - series: skein_backhaul_refused_requests{host="iad-1", peer="lhr-1"}
        values: 0x59 0+10x30
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 59m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 90m
        exp_samples:
          - {labels: '{alertname="SkeinLinkLossy"}', value: 1}
          - {labels: '{alertname="SkeinLinkSlow"}', value: 1}
          - {labels: '{alertname="SkeinLinkFull"}', value: 1}

  - name: no metrics at all
    interval: 30s
    input_series: []
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{alertname="SkeinMetricsMissing"}', value: 1}]

  - name: a disk runs out of inodes, and another has no fixed number
    interval: 1m
    input_series:
      - {series: 'skein_disk_inodes{host="iad-1"}', values: 1000x10}
      - {series: 'skein_disk_free_inodes{host="iad-1"}', values: 100x10}
      - {series: 'skein_disk_inodes{host="lhr-1"}', values: 0x10}
      - {series: 'skein_disk_free_inodes{host="lhr-1"}', values: 0x10}
    promql_expr_test:
      - expr: count by (host) (ALERTS{alertname="SkeinInodesFilling", alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{host="iad-1"}', value: 1}]
