#!/bin/sh
# Starts the control plane of docker-compose.yml, with these arguments. With ORIGIN=https://your-site, the edges serve
# that site instead of the demo site of control-plane.toml.
set -eu

url=${ORIGIN:-}
url=${url%/}
if [ -n "$url" ]; then
    # The origin gets its own name as `Host`, because visitors use localhost:8081.
    host=${url#*://}
    # Within a container, `localhost` is the container itself.
    case $host in
    localhost | localhost:* | 127.0.0.1 | 127.0.0.1:*)
        port=${host#localhost}
        url=${url%%://*}://host.docker.internal${port#127.0.0.1}
        ;;
    esac
    # A name for each origin, because the caches keep the objects of each name apart.
    name=$(printf %s "$host" | tr A-Z a-z | tr -c a-z0-9.- - | cut -c 1-64)
    # A site with HTTPS that takes X-Forwarded-Host for its own name would redirect to https://localhost:8081.
    case $url in
    https://*) header=", origin_header = { name = 'X-Forwarded-Host', value = '$host' }" ;;
    *) header= ;;
    esac
    CONTROL_PLANE_SITE="[{ name = '$name', hosts = ['localhost', '127.0.0.1', '*.localhost'],
        origins = ['$url'], origin_host = '$host', honour_client_reload = true$header }]"
    export CONTROL_PLANE_SITE
fi

if [ "${1:-}" = serve ]; then
    echo "Ask DNS for the nearest edge:"
    echo "  dig @127.0.0.1 -p ${DNS_PORT:-8053} +short +subnet=141.1.1.0/24 cdn.test     # from Germany"
    echo "  dig @127.0.0.1 -p ${DNS_PORT:-8053} +short +subnet=165.21.0.0/24 cdn.test    # from Singapore"
fi

exec control-plane "$@"
