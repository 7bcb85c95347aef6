# A further edge of a cluster. Copy example.env to .env, fill it in, and run `docker compose up -d`.
# docs/containers.md has the details.

services:
  edge:
    image: ${SKERRY_EDGE_IMAGE:-skerry-edge:0.5.0}
    restart: always # after `docker kill -s HUP`, unless-stopped would not restart a container
    # The edge sees its visitors' addresses, over IPv6 too, and the machine's firewall applies.
    network_mode: host
    # setpriv starts the edge as the user 10001, with only the capability to bind ports below 1024.
    user: "0"
    cap_drop: [ALL]
    cap_add: [SETUID, SETGID, NET_BIND_SERVICE]
    entrypoint: [setpriv, --reuid=10001, --regid=10001, --clear-groups, --inh-caps=+net_bind_service,
                 --ambient-caps=+net_bind_service, edge-node]
    # The first start joins and writes the configuration to the volume. Later starts keep it.
    command:
      - join
      - ${TOKEN:?set it in .env to a token from control-plane nodes invite}
      - --id=${NODE_ID:?set it in .env to a unique name for this edge}
      - --config=/var/lib/cdn/edge.toml
      - --data-dir=/var/lib/cdn
      - --http=:80
      - --https=:443
    env_file: .env
    environment:
      EDGE_LISTEN__HTTP3: ${EDGE_LISTEN__HTTP3:-true}
    volumes: ["edge:/var/lib/cdn"]
    read_only: true
    security_opt: ["no-new-privileges:true"]
    stop_grace_period: 60s # longer than limits.drain
    logging:
      options: { max-size: 10m, max-file: "3" }

volumes:
  edge:
