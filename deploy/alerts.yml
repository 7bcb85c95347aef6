# Alerts, each with a first step. Every rule has a case in alerts-test.yml.

groups:
  - name: nodes
    rules:
      # A control plane relays the metrics of joined edges, so its failure makes all of them look down.
      - alert: EdgeDown
        expr: >
          up{job="edge"} == 0
          unless on () (max(up{job="edge"}) == 0 and min(up{job="control-plane"}) == 0)
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} is unreachable"
          description: "Clients are steered to other edges. Check its log, then restart it. The cache survives a restart."

      - alert: ClusterUnreachable
        expr: max(up{job="edge"}) == 0 and min(up{job="control-plane"}) == 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "A control plane is unreachable, and no edge can be scraped"
          description: "If the edges are scraped through it, they probably still serve: start the control plane. Otherwise check the network."

      - alert: ControlPlaneDown
        expr: up{job="control-plane"} == 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "The control plane is unreachable"
          description: "Edges keep serving. Steering, site changes and purges are unavailable until it is back."

      # The node can be scraped, but does not see all others: the network is partitioned, or its secret differs.
      - alert: MembersMissing
        expr: >
          sum by (instance) (edge_members{state=~"ready|draining"})
          < scalar(count(up{job=~"edge|control-plane"} == 1))
        for: 2m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} does not see all nodes"
          description: "It sees {{ $value }} serving nodes, including itself. Check that gossip (UDP) is not blocked, and that all nodes have the same secret."

      # Some rejections are normal, from port scanners or a node that has lost its data directory.
      - alert: LinksRefused
        expr: >
          sum by (instance) (increase(edge_links_total{kind="refused"}[10m])) > 30
          or sum by (instance) (increase(control_plane_links_total{kind="refused"}[10m])) > 30
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} refuses connections between nodes"
          description: "The other end has the wrong secret, uses plaintext, or is not the node that gossip lists. Run control-plane doctor to identify it."

      # Beyond the maximum, gossip messages are too long to be sent, so other nodes do not learn of a new node.
      - alert: ClusterTooLarge
        expr: sum by (instance) (edge_members) > on (instance) 0.9 * edge_members_max
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} sees {{ $value }} nodes, close to the gossip limit"
          description: "Split the cluster. docs/design/cluster.md (Gossip) explains the limit."

  - name: serving
    rules:
      # Refusals by access rules and takedowns count as errors too, so the cluster must send enough 5xx responses to match.
      - alert: EdgeErrors
        expr: >
          sum by (site) (rate(edge_requests_total{outcome="error", site!=""}[5m]))
          / sum by (site) (rate(edge_requests_total{site!=""}[5m])) > 0.01
          unless scalar(sum(rate(edge_responses_total{class="5xx"}[5m])) or 0 * count(edge_responses_total))
          / sum by (site) (rate(edge_requests_total{site!=""}[5m])) <= 0.01
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "Over 1% of requests for {{ $labels.site }} end in a CDN error"
          description: "{{ $value | humanizePercentage }} of its requests fail, most likely because the origin is not responding. Cached objects are still served."

      - alert: TunnelDown
        expr: max by (tunnel) (control_plane_tunnel_edges) == 0
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "The tunnel {{ $labels.tunnel }} has no connector"
          description: "Its sites get only cached responses. Check the origin's internet connection and the connector's log."

      - alert: OriginOverload
        expr: >
          sum by (site) (rate(edge_origin_requests_total[15m]))
          / sum by (site) (rate(edge_requests_total{site!=""}[15m])) > 0.5
          and sum by (site) (rate(edge_requests_total{site!=""}[15m])) > 1
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.site }} has a low cache hit ratio"
          description: "{{ $value | humanizePercentage }} of its requests reach the origin. Check that the origin sends Cache-Control. /explain shows why a URL is not cached."

      - alert: EdgeSheds
        expr: >
          sum by (instance, reason) (rate(edge_shed_total{reason!~"unwanted|idle-connection"}[5m])) > 1
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} is shedding requests with 503: {{ $labels.reason }}"
          description: "{{ $value | humanize }} requests per second are rejected. Hits are still served. Either an origin is too slow for the load (see edge_origin_queue), or origin_concurrency, origin_queue or limits.fills is too low."

      # Disconnecting some slow clients is normal, but not this many.
      - alert: EdgeFlooded
        expr: sum by (instance, limit) (rate(edge_flood_total[5m])) > 5
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} is being flooded: {{ $labels.limit }}"
          description: "{{ $value | humanize }} clients per second hit this limit. Other clients are still served. The edge's log gives the most frequent address and the configuration key for the limit."

      - alert: SlowHits
        expr: >
          histogram_quantile(0.99, sum by (instance, le)
            (rate(edge_request_duration_seconds_bucket{outcome="hit"}[5m]))) > 0.25
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "p99 latency of cache hits on {{ $labels.instance }} is over 250 ms"
          description: "Its disk or CPU is overloaded."

  - name: peers
    rules:
      - alert: DigestFalseHitsHigh
        expr: >
          sum by (instance) (rate(edge_digest_false_hits_total[10m]))
          / sum by (instance) (rate(edge_peer_requests_total[10m])) > 0.05
          and sum by (instance) (rate(edge_peer_requests_total[10m])) > 0.1
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} requests objects that its peers do not have"
          description: "This affects {{ $value | humanizePercentage }} of its peer requests. Digests arrive late, or a peer evicts objects faster than it updates its digest."

  - name: purges
    rules:
      - alert: PurgeNotAcknowledged
        expr: control_plane_purge_unacknowledged_seconds > 60
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "An edge has not acknowledged a purge for {{ $value | humanizeDuration }}"
          description: "The edge is alive, and may still serve purged objects. To find it and the reason, run control-plane purges list, then purges show SEQ, against {{ $labels.instance }}."

      # From 30 s on, nodes refuse its requests, and it refuses theirs, purges included.
      - alert: ClockOff
        expr: abs(edge_clock_ahead_seconds) > 10
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "The clock of {{ $labels.instance }} is off by {{ $value | humanizeDuration }}"
          description: "Check NTP. At 30 s, other nodes reject its requests. It then gets purges only by pulling them, and cannot acknowledge them."

      # Compared with the log of two minutes ago, because the log may grow between two scrapes.
      - alert: PurgeLogBehind
        expr: edge_purge_seq_applied < on () group_left () min(control_plane_purge_log_head offset 2m)
        for: 3m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} is behind in the purge log, at sequence number {{ $value }}"
          description: "Check that it can reach a control plane (/readyz shows what it is waiting for), and that its data directory is writable."

      - alert: PurgeStoreAway
        expr: control_plane_store_up == 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "The store of {{ $labels.instance }} is failing"
          description: "It rejects purges and site changes. Edges keep serving their current sites. Check etcd or the disk."

      # At the quota, etcd refuses all changes until an operator has freed space.
      - alert: EtcdNearlyFull
        expr: max by (member) (control_plane_etcd_bytes / control_plane_etcd_quota_bytes) > 0.8
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "etcd at {{ $labels.member }} has used {{ $value | humanizePercentage }} of its quota"
          description: "At the quota, it rejects purges and site changes. Run etcdctl defrag --cluster. If control_plane_etcd_used_bytes is also near the quota, raise --quota-backend-bytes."

  - name: disk
    rules:
      - alert: CacheDiskErrors
        expr: >
          sum by (instance) (increase(edge_disk_write_errors_total[10m])
            + increase(edge_checksum_failures_total[10m])) > 0
        labels: { severity: page }
        annotations:
          summary: "The cache disk of {{ $labels.instance }} has errors"
          description: "No corrupt data was served: an object that fails its checksum is fetched again. Check the disk."

      # A directory that was removed is recreated within a second, unless that is impossible.
      - alert: DataDirGone
        expr: edge_data_dir_up == 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} has no data directory"
          description: "It keeps serving, but writes nothing to disk and acknowledges no purges. Its log gives the reason. Remount the volume, or restart the edge."

  - name: certificates
    rules:
      # In a cluster. `ending`: half of the time for the renewal has passed.
      - alert: CertificateEnding
        expr: max by (state) (control_plane_certificates{state=~"ending|expired"}) > 0
        for: 15m
        labels: { severity: page }
        annotations:
          summary: "{{ $value }} certificates are {{ $labels.state }}"
          description: "`control-plane certificates list` shows them, with the last error and how to fix it."

      - alert: CertificateNotOrdered
        expr: >
          max by (instance) (control_plane_certificates{state="failed"}) > 0
          or max by (instance) (edge_certificates_failing) > 0
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} certificates cannot be ordered"
          description: "Most likely a DNS record points elsewhere, or port 80 is closed. `control-plane certificates list` or the edge's log shows how to fix it."

      # Certificates that an edge serves, from any source. Files should be renewed at least a week before they expire.
      - alert: EdgeCertificateEnds
        expr: >
          edge_certificate_expiry_timestamp_seconds - time() < 86400
          or edge_certificate_expiry_timestamp_seconds{source="files"} - time() < 7 * 86400
        for: 1h
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }}: the certificate for {{ $labels.name }} expires in {{ $value | humanizeDuration }}"
          description: "Its source is {{ $labels.source }}. It has not been renewed."
