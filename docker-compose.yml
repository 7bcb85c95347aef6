# A CDN on one machine: three edges in three regions, the control plane, a demo origin, Prometheus.
# Read by docker-compose 1.29 and by docker compose v2. For real machines, see docs/containers.md.
#
#   docker-compose up -d --build      then http://localhost:8081/ (Frankfurt), 8082 (Virginia),
#                                     8083 (Singapore), 8088 (redirects to the nearest edge),
#                                     7900 (control room), 9099 (Prometheus)
#   dig @127.0.0.1 -p 8053 +short +subnet=141.1.1.0/24 cdn.test      the edge for a visitor in Germany
#   dig @127.0.0.1 -p 8053 +short +subnet=165.21.0.0/24 cdn.test     the edge for a visitor in Singapore
#   docker-compose down -v            removes everything, including the caches and the secret
#
# To serve your own site instead of the demo (the demo origin still runs, but is not used):
#
#   ORIGIN=https://www.example.com docker-compose up -d --build
#   ORIGIN=http://localhost:3000 docker-compose up -d --build     a server on this machine, which must listen on all
#                                                                 addresses, or on the address of Docker's bridge

x-node: &node
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  pids_limit: 512
  ulimits:
    nofile: 16384 # over twice limits.connections of deploy/edge.toml: a client needs one, and its request to the origin too
  logging: &logging
    options: { max-size: 10m, max-file: "3" }

x-edge: &edge
  <<: *node
  image: ${EDGE_IMAGE:-skerry-edge:demo}
  build:
    context: .
    dockerfile: deploy/Dockerfile
    target: edge-node
    args: { CDN_COMMIT: "${CDN_COMMIT:-}" } # shown by --version
  extra_hosts: ["host.docker.internal:host-gateway"]
  command: ["--config", "/etc/cdn/edge.toml"]
  mem_limit: ${EDGE_MEMORY_LIMIT:-512m}
  cpus: ${EDGE_CPUS:-1}
  stop_grace_period: 30s
  depends_on:
    secret: { condition: service_completed_successfully }
    origin: { condition: service_healthy }
    control-plane: { condition: service_healthy }
  healthcheck:
    test: ["CMD", "edge-node", "healthy", "--admin", "127.0.0.1:9090"]
    interval: 3s
    timeout: 3s
    retries: 20

x-edge-environment: &edge-environment
  # For Prometheus inside this network. The port is not published.
  EDGE_LISTEN__ADMIN: 0.0.0.0:9090
  EDGE_CACHE__MEMORY: ${EDGE_CACHE_MEMORY:-64MiB}
  EDGE_CACHE__DISK: ${EDGE_CACHE_DISK:-1GiB}
  # The demo site explains how each page was delivered. With this setting, a reload is served from the cache.
  EDGE_CACHE__HONOUR_CLIENT_RELOAD: "false"
  RUST_LOG: ${RUST_LOG:-info}

services:
  # Creates the cluster's secret at the first start, so that no repository or image contains one.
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

  origin:
    image: ${NGINX_IMAGE:-nginx:stable}
    restart: unless-stopped
    command: ["/bin/sh", "/demo-origin.sh"]
    environment:
      DEMO_DOWNLOAD_MIB: ${DEMO_DOWNLOAD_MIB:-48}
    volumes:
      - ./deploy/demo-origin.sh:/demo-origin.sh:ro
      - ./deploy/nginx.conf:/etc/nginx/nginx.conf:ro
      - ./deploy/demo-site:/usr/share/nginx/html:ro
      - download:/var/lib/demo-download
    mem_limit: 128m
    cpus: 1
    healthcheck:
      test: ["CMD", "bash", "-c", "exec 3<>/dev/tcp/127.0.0.1/80 && printf 'GET /healthz HTTP/1.0\r\n\r\n' >&3 && grep -q '200 OK' <&3"]
      interval: 3s
      timeout: 3s
      retries: 20
    logging: *logging

  control-plane:
    <<: *node
    image: ${CONTROL_PLANE_IMAGE:-skerry-control:demo}
    build:
      context: .
      dockerfile: deploy/Dockerfile
      target: control-plane
      args: { CDN_COMMIT: "${CDN_COMMIT:-}" }
    entrypoint: ["sh", "/control-plane.sh"]
    command: ["serve", "--config", "/etc/cdn/control-plane.toml"]
    stop_grace_period: 20s
    environment:
      ORIGIN: ${ORIGIN:-}
      DNS_PORT: ${DNS_PORT:-8053}
      RUST_LOG: ${RUST_LOG:-info}
    volumes:
      - ./deploy/control-plane.sh:/control-plane.sh:ro
      - ./deploy/control-plane.toml:/etc/cdn/control-plane.toml:ro
      - secret:/run/cluster:ro
      - control-plane-data:/var/lib/cdn-control
      - control-plane-data:/var/lib/cdn # the data_dir in a control-plane.toml of the first preview
    ports:
      - "127.0.0.1:${CONTROL_PLANE_PORT:-7900}:7900"
      - "127.0.0.1:${STEER_PORT:-8088}:8088"
    mem_limit: ${CONTROL_PLANE_MEMORY_LIMIT:-256m}
    cpus: 1
    depends_on:
      secret: { condition: service_completed_successfully }
    healthcheck:
      test: ["CMD", "control-plane", "healthy", "--api", "http://127.0.0.1:7900"]
      interval: 3s
      timeout: 3s
      retries: 20

  edge-frankfurt:
    <<: *edge
    environment:
      <<: *edge-environment
      EDGE_NODE__ID: edge-frankfurt
      EDGE_NODE__REGION: eu-central
      EDGE_NODE__LATITUDE: "50.1109"
      EDGE_NODE__LONGITUDE: "8.6821"
      EDGE_LISTEN__HTTP: 0.0.0.0:${FRANKFURT_PORT:-8081}
      EDGE_LISTEN__DNS: 0.0.0.0:8053
      EDGE_ADVERTISE__HTTP: http://{host}:${FRANKFURT_PORT:-8081}
      EDGE_ADVERTISE__PEER: edge-frankfurt:7947
      EDGE_ADVERTISE__GOSSIP: edge-frankfurt:7946
    volumes:
      - ./deploy/edge.toml:/etc/cdn/edge.toml:ro
      - secret:/run/cluster:ro
      - edge-frankfurt-data:/var/lib/cdn
    ports:
      - "127.0.0.1:${FRANKFURT_PORT:-8081}:${FRANKFURT_PORT:-8081}"
      - "127.0.0.1:${DNS_PORT:-8053}:8053"
      - "127.0.0.1:${DNS_PORT:-8053}:8053/udp"

  edge-virginia:
    <<: *edge
    environment:
      <<: *edge-environment
      EDGE_NODE__ID: edge-virginia
      EDGE_NODE__REGION: us-east
      EDGE_NODE__LATITUDE: "39.0438"
      EDGE_NODE__LONGITUDE: "-77.4874"
      EDGE_LISTEN__HTTP: 0.0.0.0:${VIRGINIA_PORT:-8082}
      EDGE_ADVERTISE__HTTP: http://{host}:${VIRGINIA_PORT:-8082}
      EDGE_ADVERTISE__PEER: edge-virginia:7947
      EDGE_ADVERTISE__GOSSIP: edge-virginia:7946
    volumes:
      - ./deploy/edge.toml:/etc/cdn/edge.toml:ro
      - secret:/run/cluster:ro
      - edge-virginia-data:/var/lib/cdn
    ports: ["127.0.0.1:${VIRGINIA_PORT:-8082}:${VIRGINIA_PORT:-8082}"]

  edge-singapore:
    <<: *edge
    environment:
      <<: *edge-environment
      EDGE_NODE__ID: edge-singapore
      EDGE_NODE__REGION: ap-southeast
      EDGE_NODE__LATITUDE: "1.3521"
      EDGE_NODE__LONGITUDE: "103.8198"
      EDGE_LISTEN__HTTP: 0.0.0.0:${SINGAPORE_PORT:-8083}
      EDGE_ADVERTISE__HTTP: http://{host}:${SINGAPORE_PORT:-8083}
      EDGE_ADVERTISE__PEER: edge-singapore:7947
      EDGE_ADVERTISE__GOSSIP: edge-singapore:7946
    volumes:
      - ./deploy/edge.toml:/etc/cdn/edge.toml:ro
      - secret:/run/cluster:ro
      - edge-singapore-data:/var/lib/cdn
    ports: ["127.0.0.1:${SINGAPORE_PORT:-8083}:${SINGAPORE_PORT:-8083}"]

  prometheus:
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v3.13.5}
    restart: unless-stopped
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=${PROMETHEUS_RETENTION:-7d}
    volumes:
      - ./deploy/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./deploy/alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus-data:/prometheus
    ports: ["127.0.0.1:${PROMETHEUS_PORT:-9099}:9090"]
    mem_limit: 512m
    cpus: 1
    depends_on:
      control-plane: { condition: service_healthy }
      edge-frankfurt: { condition: service_healthy }
      edge-virginia: { condition: service_healthy }
      edge-singapore: { condition: service_healthy }
    healthcheck:
      test: ["CMD", "promtool", "query", "instant", "http://127.0.0.1:9090", "vector(1)"]
      interval: 3s
      timeout: 3s
      retries: 20
    logging: *logging

volumes:
  secret:
  download:
  control-plane-data:
  edge-frankfurt-data:
  edge-virginia-data:
  edge-singapore-data:
  prometheus-data:
