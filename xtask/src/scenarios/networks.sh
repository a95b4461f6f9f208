# A Debian guest in a LAN, whose cards cloud-init configures. The LAN has a router with a DHCP server.
: || { . prelude.sh; . servers.sh; } # Never runs: see .shellcheckrc.

mount -t tmpfs tmpfs /run
ip netns add lan
in_lan() { ip netns exec lan "$@"; }
ip link add br0 up type bridge
ip link add uplink up master br0 type veth peer name eth0 netns lan
in_lan ip address add 192.0.2.1/24 dev eth0
in_lan ip link set eth0 up
in_lan dnsmasq --conf-file=/dev/null --pid-file= --port=0 --leasefile-ro --dhcp-range=192.0.2.0,static \
    --dhcp-host=02:00:00:00:00:07,192.0.2.7

# shellcheck disable=SC2119 # The node needs no flags.
start_node
blixard net create lan --bridge br0
in_guest() { blixard vm exec --timeout 10m nas -- sh -euc "$1"; }
has_ssh() { in_lan python3 -c "import socket; assert socket.create_connection(('$1', 22), 5).recv(4) == b'SSH-'"; }
gateway() { in_guest 'ip route get 203.0.113.9' | awk 'NR == 1 { print $3 }'; }
stop() { blixard vm stop nas --timeout 3m; }

step "a new guest gets its reserved address and its default route from the LAN, and keeps the private network"
blixard run debian --name nas --net lan --mac 02:00:00:00:00:07 --timeout 10m -- true
has_ssh 192.0.2.7
same "$(gateway)" 192.0.2.1
private=$(blixard vm status nas | sed -n 's/^network *\([0-9.]*\),.*/\1/p')
same "$(in_guest 'resolvectl query --synthesize=no --legend=no -t A nas.internal' | awk '{ print $4 }')" "$private"
in_guest '! grep -i "invalid.*config\|schema.*invalid" /var/log/cloud-init-output.log'

step "a static address takes effect at the next start"
stop
blixard vm set nas --ip 192.0.2.50/24 --gateway 192.0.2.2
blixard vm start nas
same "$(gateway)" 192.0.2.2
has_ssh 192.0.2.50

step "the guest leaves the LAN"
stop
blixard vm set nas --net private
blixard vm start nas
same "$(gateway)" "${private%.*.*}.0.1"

step "a guest that has booted without a LAN stays reachable, and has its new card from the second boot on"
stop
blixard vm set nas --net lan --ip 192.0.2.60/24 --gateway 192.0.2.1 2>&1 | grep 'second boot'
blixard vm start nas
in_guest true
stop
blixard vm start nas
same "$(gateway)" 192.0.2.1
has_ssh 192.0.2.60
