#!/bin/bash
# Writes the control plane's edges to a file for Prometheus's file_sd_configs, every ten seconds: discover.sh FILE
# An edge that has died stays in the file until it is forgotten, so that the alert EdgeDown fires.
set -u
file=$1
trap 'exit 0' TERM

# Prints the response to GET /v1/nodes. The image has no HTTP client.
request_nodes() {
  local authorization=${DISCOVERY_TOKEN:+Authorization: Bearer $DISCOVERY_TOKEN$'\r\n'}
  exec 3<>/dev/tcp/127.0.0.1/7900 || return
  printf 'GET /v1/nodes HTTP/1.0\r\nHost: 127.0.0.1:7900\r\n%s\r\n' "$authorization" >&3
  timeout 10 cat <&3
}

# Turns that response into targets: port 9090 at the address that other edges use, or on loopback for this machine.
targets() {
  sed 's/{"id":/\n/g' |
    sed -nE 's/^"([a-z0-9._-]+)","role":"edge",.*"peer":"([][a-zA-Z0-9.:_-]+):[0-9]+".*/\1 \2/p' |
    while read -r id host; do
      [ "$id" != "$NODE_ID" ] || host=127.0.0.1
      echo "- { targets: ['$host:9090'], labels: { instance: '$id' } }"
    done
}

while true; do
  response=$(request_nodes)
  case $response in
    'HTTP/1.'?' 200 '*']'*'}') targets <<<"$response" >"$file.new" && mv "$file.new" "$file" ;;
    'HTTP/1.'?' 40'[13]' '*) echo "cannot list the edges: set DISCOVERY_TOKEN in .env to a token with the role read" >&2 ;;
    *) echo "cannot list the edges; keeping the last list: ${response%%$'\r'*}" >&2 ;;
  esac
  sleep 10 &
  wait $!
done
