#!/bin/sh
# Keeps records up to date on a name server that accepts dynamic updates (RFC 2136), such as BIND, Knot or PowerDNS.
# In control-plane.toml:
#
#   [dns]
#   command = ["/etc/cdn/nsupdate.sh", "/etc/cdn/tsig.key", "ns1.example.com 53", "cdn.example.com"]
#
# The arguments are the TSIG key file, the server with its port, and the name that gets the edges' addresses.
set -eu
key=$1 server=$2 name=$3 subject=$4
shift 4

{
  echo "server $server"
  case $subject in
  addresses)
    echo "update delete $name. A"
    echo "update delete $name. AAAA"
    for address; do
      case $address in *:*) type=AAAA ;; *) type=A ;; esac
      echo "update add $name. 30 $type $address"
    done
    ;;
  challenge)
    record=$1
    shift
    echo "update delete $record. TXT"
    for value; do echo "update add $record. 0 TXT \"$value\""; done
    ;;
  esac
  echo send
} | nsupdate -k "$key"

# The CA may query any of the zone's name servers, so give the secondaries time to follow.
if [ "$subject" = challenge ] && [ $# -gt 0 ]; then sleep "${SECONDARIES_S:-5}"; fi
