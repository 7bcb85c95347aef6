# Tests of alerts.yml: every alert fires when it should, and a healthy cluster raises none.
#   promtool test rules deploy/alerts-test.yml

rule_files:
  - alerts.yml
evaluation_interval: 1m

tests:
  - name: a quiet cluster raises nothing
    interval: 1m
    input_series:
      - { series: 'up{job="edge",instance="a"}', values: "1x40" }
      - { series: 'up{job="edge",instance="b"}', values: "1x40" }
      - { series: 'up{job="control-plane",instance="c"}', values: "1x40" }
      # Then an operator drains an edge, which keeps running.
      - { series: 'edge_members{instance="a",state="ready"}', values: "3x20 2x19" }
      - { series: 'edge_members{instance="a",state="draining"}', values: "0x20 1x19" }
      - { series: 'edge_members_max{instance="a"}', values: "1000x40" }
      - { series: 'edge_links_total{instance="a",kind="tls"}', values: "0+60x40" }
      - { series: 'edge_links_total{instance="a",kind="refused"}', values: "0x10 0+1x30" }
      - { series: 'edge_members{instance="b",state="ready"}', values: "3x20 2x19" }
      - { series: 'edge_members{instance="b",state="draining"}', values: "0x20 1x19" }
      - { series: 'edge_requests_total{instance="a",site="s",outcome="hit"}', values: "0+600x40" }
      - { series: 'edge_requests_total{instance="a",site="s",outcome="error"}', values: "0+1x40" }
      - { series: 'edge_origin_requests_total{instance="a",site="s"}', values: "0+6x40" }
      - { series: 'edge_shed_total{instance="a",reason="origin-queue-full"}', values: "0+10x40" }
      - { series: 'edge_shed_total{instance="a",reason="unwanted"}', values: "0+600x40" }
      - { series: 'edge_flood_total{instance="a",limit="slow-reader"}', values: "0+60x40" }
      - { series: 'edge_peer_requests_total{instance="a",peer="b",result="ok"}', values: "0+60x40" }
      - { series: 'edge_digest_false_hits_total{instance="a"}', values: "0+0x40" }
      - { series: 'edge_disk_write_errors_total{instance="a"}', values: "0x40" }
      - { series: 'edge_checksum_failures_total{instance="a"}', values: "0x40" }
      - { series: 'edge_data_dir_up{instance="a"}', values: "1x40" }
      - { series: 'control_plane_purge_log_head{instance="c"}', values: "10+5x40" }
      - { series: 'control_plane_purge_log_head{instance="d"}', values: "10+5x40" }
      - { series: 'edge_purge_seq_applied{instance="a"}', values: "10+5x40" }
      - { series: 'edge_purge_seq_applied{instance="b"}', values: "5+5x40" }
      - { series: 'control_plane_purge_unacknowledged_seconds{instance="c"}', values: "0 2 0x10 9 0x28" }
      - { series: 'control_plane_store_up{instance="c"}', values: "1x10 0 1x30" }
      - { series: 'control_plane_etcd_bytes{instance="c",member="m"}', values: "1100x40" }
      - { series: 'control_plane_etcd_quota_bytes{instance="c",member="m"}', values: "2000x40" }
    promql_expr_test:
      - { expr: 'count(ALERTS{alertstate="firing"}) or vector(0)', eval_time: 11m, exp_samples: [{ value: 0 }] }
      - { expr: 'count(ALERTS) or vector(0)', eval_time: 40m, exp_samples: [{ value: 0 }] }

  - name: nodes that are gone
    interval: 1m
    input_series:
      - { series: 'up{job="edge",instance="a"}', values: "1x10 0x20" }
      - { series: 'up{job="edge",instance="b"}', values: "1x30" }
      - { series: 'up{job="edge",instance="d"}', values: "1x30" }
      - { series: 'up{job="control-plane",instance="c"}', values: "0x30" }
      - { series: 'edge_members{instance="b",state="ready"}', values: "3x10 1x20" }
      - { series: 'edge_members{instance="d",state="ready"}', values: "3x10 2x20" }
    promql_expr_test:
      - expr: 'sort_desc(count by (alertname, instance) (ALERTS{alertstate="firing"}))'
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="EdgeDown",instance="a"}', value: 1 }
          - { labels: '{alertname="ControlPlaneDown",instance="c"}', value: 1 }
          - { labels: '{alertname="MembersMissing",instance="b"}', value: 1 }

  - name: a control plane that relayed all edges is gone
    interval: 1m
    input_series:
      - { series: 'up{job="edge",instance="a"}', values: "1x10 0x20" }
      - { series: 'up{job="edge",instance="b"}', values: "1x10 0x20" }
      - { series: 'up{job="control-plane",instance="c"}', values: "1x10 0x20" }
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 13m
        exp_samples:
          - { labels: '{alertname="ClusterUnreachable"}', value: 1 }

  - name: a relay on the way between nodes
    interval: 1m
    input_series:
      - { series: 'edge_links_total{instance="a",kind="refused"}', values: "0x10 0+6x30" }
      - { series: 'edge_links_total{instance="b",kind="clear"}', values: "0+60x40" }
      - { series: 'control_plane_links_total{instance="c",kind="refused"}', values: "0x10 0+60x30" }
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertstate="firing"})'
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="LinksRefused",instance="a"}', value: 1 }
          - { labels: '{alertname="LinksRefused",instance="c"}', value: 1 }

  - name: a cluster that has grown
    interval: 1m
    input_series:
      - { series: 'edge_members{instance="a",state="ready"}', values: "800x40" }
      - { series: 'edge_members{instance="a",state="gone"}', values: "50+10x40" }
      - { series: 'edge_members_max{instance="a"}', values: "1000x40" }
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertstate="firing"})'
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="ClusterTooLarge",instance="a"}', value: 1 }

  - name: an origin that fails, and one that caches nothing
    interval: 1m
    input_series:
      - { series: 'edge_requests_total{instance="a",site="s",outcome="hit"}', values: "0+600x40" }
      - { series: 'edge_requests_total{instance="a",site="s",outcome="error"}', values: "0+60x40" }
      - { series: 'edge_requests_total{instance="a",site="t",outcome="miss"}', values: "0+600x40" }
      - { series: 'edge_origin_requests_total{instance="a",site="t"}', values: "0+600x40" }
    promql_expr_test:
      - expr: 'count by (alertname, site) (ALERTS{alertstate="firing"})'
        eval_time: 40m
        exp_samples:
          - { labels: '{alertname="EdgeErrors",site="s"}', value: 1 }
          - { labels: '{alertname="OriginOverload",site="t"}', value: 1 }

  - name: a site that blocks scrapers, and whose origin fails later
    interval: 1m
    input_series:
      - { series: 'edge_requests_total{instance="a",site="s",outcome="hit"}', values: "0+600x40" }
      - { series: 'edge_requests_total{instance="a",site="s",outcome="error"}', values: "0+600x40" }
      - { series: 'edge_responses_total{instance="a",class="4xx"}', values: "0+600x20 12540+540x19" }
      - { series: 'edge_responses_total{instance="a",class="5xx"}', values: "_x21 60+60x19" }
    promql_expr_test:
      - { expr: 'count(ALERTS) or vector(0)', eval_time: 20m, exp_samples: [{ value: 0 }] }
      - expr: 'count by (alertname, site) (ALERTS{alertstate="firing"})'
        eval_time: 40m
        exp_samples:
          - { labels: '{alertname="EdgeErrors",site="s"}', value: 1 }

  - name: too much to do, for a while
    interval: 1m
    input_series:
      - { series: 'edge_shed_total{instance="a",reason="origin-queue-full"}', values: "0+600x20 12000x20" }
      - { series: 'edge_shed_total{instance="b",reason="fills"}', values: "0+600x3 1800x37" }
      - { series: 'edge_flood_total{instance="a",limit="h2-resets"}', values: "0+600x20 12000x20" }
      - { series: 'edge_flood_total{instance="b",limit="h2-resets"}', values: "0+600x3 1800x37" }
    promql_expr_test:
      - expr: 'count by (alertname, instance, reason, limit) (ALERTS{alertstate="firing"})'
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="EdgeSheds",instance="a",reason="origin-queue-full"}', value: 1 }
          - { labels: '{alertname="EdgeFlooded",instance="a",limit="h2-resets"}', value: 1 }
      - { expr: 'count(ALERTS) or vector(0)', eval_time: 40m, exp_samples: [{ value: 0 }] }

  - name: slow hits, false digests, a failing disk, a directory that is gone
    interval: 1m
    input_series:
      - { series: 'edge_request_duration_seconds_bucket{instance="a",outcome="hit",le="0.25"}', values: "0+50x40" }
      - { series: 'edge_request_duration_seconds_bucket{instance="a",outcome="hit",le="1.0"}', values: "0+100x40" }
      - { series: 'edge_request_duration_seconds_bucket{instance="a",outcome="hit",le="+Inf"}', values: "0+100x40" }
      - { series: 'edge_peer_requests_total{instance="a",peer="b",result="ok"}', values: "0+60x40" }
      - { series: 'edge_digest_false_hits_total{instance="a"}', values: "0+30x40" }
      - { series: 'edge_disk_write_errors_total{instance="a"}', values: "0x35 1x5" }
      - { series: 'edge_checksum_failures_total{instance="a"}', values: "0x40" }
      - { series: 'edge_data_dir_up{instance="b"}', values: "1x35 0x5" }
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertstate="firing"})'
        eval_time: 40m
        exp_samples:
          - { labels: '{alertname="SlowHits",instance="a"}', value: 1 }
          - { labels: '{alertname="DigestFalseHitsHigh",instance="a"}', value: 1 }
          - { labels: '{alertname="CacheDiskErrors",instance="a"}', value: 1 }
          - { labels: '{alertname="DataDirGone",instance="b"}', value: 1 }

  - name: purges that do not arrive, a store that is away, and one that fills up
    interval: 1m
    input_series:
      - { series: 'control_plane_purge_log_head{instance="c"}', values: "10+5x40" }
      - { series: 'control_plane_purge_log_head{instance="d"}', values: "10+5x40" }
      - { series: 'edge_purge_seq_applied{instance="a"}', values: "10+5x40" }
      - { series: 'edge_purge_seq_applied{instance="b"}', values: "10+5x20 110x20" }
      - { series: 'control_plane_purge_unacknowledged_seconds{instance="c"}', values: "0x20 0+60x20" }
      - { series: 'control_plane_purge_unacknowledged_seconds{instance="d"}', values: "0x40" }
      - { series: 'edge_clock_ahead_seconds{instance="a"}', values: "0x20 -3600x20" }
      - { series: 'edge_clock_ahead_seconds{instance="b"}', values: "2x40" }
      - { series: 'control_plane_store_up{instance="c"}', values: "1x40" }
      - { series: 'control_plane_store_up{instance="d"}', values: "1x20 0x20" }
      - { series: 'control_plane_etcd_bytes{instance="c",member="m"}', values: "1100x20 1700x20" }
      - { series: 'control_plane_etcd_bytes{instance="d",member="m"}', values: "1100x20 1700x20" }
      - { series: 'control_plane_etcd_quota_bytes{instance="c",member="m"}', values: "2000x40" }
      - { series: 'control_plane_etcd_quota_bytes{instance="d",member="m"}', values: "2000x40" }
    promql_expr_test:
      - { expr: 'count(ALERTS) or vector(0)', eval_time: 20m, exp_samples: [{ value: 0 }] }
      - expr: 'count by (alertname, instance, member) (ALERTS{alertstate="firing"})'
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="EtcdNearlyFull",member="m"}', value: 1 }
          - { labels: '{alertname="PurgeNotAcknowledged",instance="c"}', value: 1 }
          - { labels: '{alertname="PurgeLogBehind",instance="b"}', value: 1 }
          - { labels: '{alertname="ClockOff",instance="a"}', value: 1 }
          - { labels: '{alertname="PurgeStoreAway",instance="d"}', value: 1 }

  - name: certificates that expire or cannot be ordered
    interval: 1m
    input_series:
      - { series: 'control_plane_certificates{instance="c",state="valid"}', values: "5x200" }
      - { series: 'control_plane_certificates{instance="c",state="ending"}', values: "0x100 1x100" }
      - { series: 'control_plane_certificates{instance="c",state="failed"}', values: "0x100 2x100" }
      - { series: 'edge_certificates_failing{instance="a"}', values: "0x200" }
      - { series: 'edge_certificate_expiry_timestamp_seconds{instance="a",name="x",source="acme"}', values: "300000x200" }
      - { series: 'edge_certificate_expiry_timestamp_seconds{instance="a",name="y",source="files"}', values: "300000x200" }
      - { series: 'edge_certificate_expiry_timestamp_seconds{instance="a",name="z",source="files"}', values: "3000000x200" }
    promql_expr_test:
      - expr: 'count by (alertname, name) (ALERTS{alertstate="firing"})'
        eval_time: 99m
        exp_samples:
          - { labels: '{alertname="EdgeCertificateEnds",name="y"}', value: 1 }
      - expr: 'count by (alertname, name) (ALERTS{alertstate="firing"})'
        eval_time: 190m
        exp_samples:
          - { labels: '{alertname="CertificateEnding"}', value: 1 }
          - { labels: '{alertname="CertificateNotOrdered"}', value: 1 }
          - { labels: '{alertname="EdgeCertificateEnds",name="y"}', value: 1 }

  - name: a tunnel loses its connector
    interval: 1m
    input_series:
      - { series: 'control_plane_tunnel_edges{instance="c",tunnel="home"}', values: "3x5 0 3x5 0x10" }
      - { series: 'control_plane_tunnel_edges{instance="c",tunnel="office"}', values: "3x30" }
    promql_expr_test:
      - { expr: 'count(ALERTS{alertstate="firing"}) or vector(0)', eval_time: 7m, exp_samples: [{ value: 0 }] }
      - expr: 'count by (alertname, tunnel) (ALERTS{alertstate="firing"})'
        eval_time: 18m
        exp_samples:
          - { labels: '{alertname="TunnelDown",tunnel="home"}', value: 1 }
