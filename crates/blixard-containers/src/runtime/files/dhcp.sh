#!/bin/sh
# udhcpc calls this with the event as its argument, and the lease in its variables.
[ "$1" = bound ] || [ "$1" = renew ] || exit 0

[ "$1" = renew ] || ip -4 address flush dev "$interface"
ip address replace "$ip/${mask:-24}" dev "$interface"

# A list of routes replaces the router. It has pairs of a network and its gateway.
set -f
set -- ${staticroutes:-${router:+default ${router%% *}}}
while [ $# -ge 2 ]; do
    ip route replace "$1" via "$2" dev "$interface" metric "$route_metric"
    shift 2
done
set +f

{
    [ -z "${search:-$domain}" ] || echo "search ${search:-$domain}"
    for server in $dns; do echo "nameserver $server"; done
} >"/run/resolvers/$route_metric"

# The names sort as text, so the private network with its metric 100 comes before the LANs. It knows the other VMs.
# The workload has this file mounted, so it must be changed in place.
awk '$1 != "search" || !has_search++' /run/resolvers/* >/run/resolv.conf
