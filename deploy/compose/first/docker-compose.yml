# The first machine of a cluster: the control plane, an edge, and optionally Prometheus and Grafana. Copy example.env to
# .env, fill it in, add a site to config/control-plane.toml, and run `docker compose up -d`.
# docs/containers.md has the details.

x-service: &service
  restart: always # after `docker kill -s HUP`, unless-stopped would not restart a container
  # Nodes see their clients' addresses, over IPv6 too, and the machine's firewall applies.
  network_mode: host
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging:
    options: { max-size: 10m, max-file: "3" }

services:
  # Creates the cluster secret at the first start. It has its own volume, so that the edge cannot read the control
  # plane's data.
  secret:
    image: debian:bookworm-slim
    network_mode: none
    volumes: ["secret:/run/cluster"]
    command:
      - sh
      - -ec
      - |
        cd /run/cluster
        [ -s secret ] && exit 0
        umask 077
        head -c 32 /dev/urandom | base64 >secret.new
        chown 10001:10001 secret.new
        mv secret.new secret

  control:
    <<: *service
    image: ${SKERRY_CONTROL_IMAGE:-skerry-control:0.5.0}
    command: [serve, --config, /etc/cdn/control-plane.toml]
    environment:
      CONTROL_PLANE_NODE__ID: control
      CONTROL_PLANE_NODE__DATA_DIR: /var/lib/cdn
      CONTROL_PLANE_LISTEN__GOSSIP: 0.0.0.0:7945
      CONTROL_PLANE_ADVERTISE__HTTP: ${ADDRESS:?set it in .env to the public IPv4 address of this machine}:7900
      CONTROL_PLANE_ADVERTISE__GOSSIP: ${ADDRESS}:7945
      CONTROL_PLANE_CLUSTER__SECRET_FILE: /run/cluster/secret
    volumes: ["./config:/etc/cdn:ro", "secret:/run/cluster:ro", "control:/var/lib/cdn"]
    read_only: true
    stop_grace_period: 20s # longer than limits.drain
    depends_on:
      secret: { condition: service_completed_successfully }

  edge:
    <<: *service
    image: ${SKERRY_EDGE_IMAGE:-skerry-edge:0.5.0}
    # setpriv starts the edge as the user 10001, with only the capability to bind ports below 1024.
    user: "0"
    cap_add: [SETUID, SETGID, NET_BIND_SERVICE]
    entrypoint: [setpriv, --reuid=10001, --regid=10001, --clear-groups, --inh-caps=+net_bind_service,
                 --ambient-caps=+net_bind_service, edge-node]
    command: [--config, /etc/cdn/edge.toml]
    environment:
      EDGE_NODE__ID: ${NODE_ID:?set it in .env to a unique name for this edge}
      EDGE_NODE__DATA_DIR: /var/lib/cdn
      EDGE_ADVERTISE__HTTP: ${ADDRESS}:80
      EDGE_ADVERTISE__PEER: ${ADDRESS}:7947
      EDGE_ADVERTISE__GOSSIP: ${ADDRESS}:7946
      EDGE_CLUSTER__SEEDS: ${ADDRESS}:7945
      EDGE_CLUSTER__CONTROL_PLANE: http://${ADDRESS}:7900
      EDGE_CLUSTER__SECRET_FILE: /run/cluster/secret
    volumes: ["./config:/etc/cdn:ro", "secret:/run/cluster:ro", "edge:/var/lib/cdn"]
    read_only: true
    stop_grace_period: 60s # longer than limits.drain
    depends_on:
      secret: { condition: service_completed_successfully }

  # Keeps the list of edges for Prometheus up to date.
  discovery:
    <<: *service
    profiles: [prometheus, grafana]
    image: debian:bookworm-slim
    user: nobody
    command: [bash, /monitoring/discover.sh, /tmp/edges.yml]
    # A new volume gets the permissions of its mount point, and every user can write to /tmp.
    volumes: ["./monitoring:/monitoring:ro", "targets:/tmp"]
    read_only: true

  prometheus:
    <<: *service
    profiles: [prometheus, grafana]
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v3.13.5}
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=${PROMETHEUS_RETENTION:-30d}
      - --web.listen-address=127.0.0.1:9099
    volumes:
      - ./monitoring/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../../alerts.yml:/etc/prometheus/alerts.yml:ro
      - targets:/targets:ro
      - prometheus:/prometheus
    depends_on: [discovery]

  grafana:
    <<: *service
    profiles: [grafana]
    image: ${GRAFANA_IMAGE:-grafana/grafana:11.6.0}
    environment:
      GF_SERVER_HTTP_ADDR: 127.0.0.1
    volumes:
      - ./monitoring/grafana-datasource.yml:/etc/grafana/provisioning/datasources/skerry.yml:ro
      - ./monitoring/grafana-dashboards.yml:/etc/grafana/provisioning/dashboards/skerry.yml:ro
      - ../../grafana:/etc/grafana/dashboards:ro
      - grafana:/var/lib/grafana

volumes:
  secret:
  control:
  edge:
  targets:
  prometheus:
  grafana:
