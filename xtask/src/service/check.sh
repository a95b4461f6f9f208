# Runs as root in a Debian guest, once at each boot. Its folder has the releases `release` and `broken`, the last
# release's package as old.deb, and guest.raw, a disk that writes GUEST-RUNS to its serial port.
: || . functions.sh # Never runs: see .shellcheckrc.

ln -sf release/*.deb new.deb

data=/var/lib/blixard
group=/sys/fs/cgroup/system.slice/blixard.service
# An address that the host has only while the check adds it to the loopback device.
address=10.77.0.1

limits_finding() {
    field "[(f['severity'], f['advice']) for f in it[0]['findings'] if f['about'] == 'limits']" doctor >output
}

guest_is_alone() {
    [ "$(hypervisors)" = "$hypervisor" ]
}

pid_of_user() {
    find /proc -maxdepth 2 -name comm -user "$1" -exec grep -lx blixard {} + | cut -d/ -f3
}

no_hypervisor_runs() {
    [ -z "$(hypervisors)" ]
}

create_guest() {
    run blixard vm create "$1" --image guest --memory 64M
    eventually guest_has_booted "$1"
}

guest_is_unharmed() {
    must guest_is_alone
    must guest_has_limits
}

runs_other_process_than() {
    # One request, because the process may end between two.
    systemctl show --property ActiveState,MainPID blixard >state
    grep -qx ActiveState=active state && ! grep -qxE "MainPID=(0|$1)" state
}

has_restarted() {
    [ "$(unit NRestarts)" -ge "$1" ]
}

deny_actions() {
    printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d
    chmod +x /usr/sbin/policy-rc.d
}

upgrade_from_the_last_release() {
    step "upgrade from the last release, with a running guest"
    install_package old.deb
    echo "bind = \"$address:7001\"" >>"$settings"
    must systemctl --quiet enable --now blixard
    run blixard image import --name guest guest.raw
    create_guest old
    hypervisor=$(hypervisors) node=$(unit MainPID)
    had_limits=$(guest_has_limits 2>/dev/null && echo yes || echo no)

    install_package new.deb
    eventually unit_is enabled active
    must runs_other_process_than "$node"
    must [ "$(hypervisors)" = "$hypervisor" ]
    [ "$had_limits" = no ] || must guest_has_limits
    limits_finding
    said "'ok'"

    step "a new guest has limits"
    run blixard vm delete old --yes
    eventually no_hypervisor_runs
    create_guest web
    hypervisor=$(hypervisors)
    must guest_has_limits
    must grep -qx "$(unit MainPID)" $group/node/cgroup.procs
}

restart_the_node() {
    step "restart and crash: the guest keeps running, with its limits"
    must systemctl restart blixard
    guest_is_unharmed
    node=$(unit MainPID)
    kill -KILL "$node"
    eventually runs_other_process_than "$node"
    guest_is_unharmed
    must systemctl daemon-reload
    guest_is_unharmed

    step "policy-rc.d forbids the restart of an upgrade"
    node=$(unit MainPID)
    deny_actions
    install_package new.deb
    rm /usr/sbin/policy-rc.d
    must [ "$(unit MainPID)" = "$node" ]
}

# Prints the taps of guests on which a frame with this VLAN tag arrives, by the numbers of their cards.
taps_of_vlan() {
    python3 -S - "$1" <<'END'
import os, select, socket, sys, time
def on(device):
    opened = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
    opened.bind((device, 0))
    return opened
taps = {on(name): name for name in os.listdir('/sys/class/net/br0/brif') if name != 'uplink'}
on('switch').send(b'\xff' * 6 + b'\x02' * 6 + b'\x81\x00' + int(sys.argv[1]).to_bytes(2, 'big') + b'\x88\xb5' + b'check' * 10)
deadline, seen = time.time() + 3, set()
while time.time() < deadline:
    seen |= {taps[tap][-1] for tap in select.select(list(taps), [], [], 0.2)[0] if b'check' in tap.recv(2000)}
print(*sorted(seen))
END
}

lan_is_usable() {
    [ "$(field "[lan['nodes'] for lan in it]" net list)" = "$1" ]
}

resolves() {
    [ "$(getent hosts "$1" | cut -d' ' -f1)" = "$2" ]
}

use_the_networks() {
    step "the guest has a router"
    blixard doctor >output || true
    said 'VMs in the private network: 1'
    must_not grep -q 'cannot run the router' output

    step "a user joins the private network, with sudo and systemd-resolved"
    useradd --create-home ada
    echo 'ada ALL=(root) NOPASSWD: /usr/sbin/ip, /usr/bin/ip, /usr/bin/resolvectl' >/etc/sudoers.d/ada
    run blixard cluster grant "$(runuser -u ada -- env HOME=/home/ada blixard client id -o name)" --role operator
    runuser -u ada -- env HOME=/home/ada blixard net connect --addr $address:7001 >connect.log 2>&1 &
    eventually sh -c 'cat connect.log; grep -q "in the private network" connect.log'
    must resolves web.internal "$(field "it['options']['network']['address']" vm status web)"
    kill -KILL "$(pid_of_user ada)"
    eventually sh -c '! ip link | grep blixard'

    step "a bridge without VLAN filtering is refused, and each VLAN reaches only its own card"
    ip link add br0 up type bridge
    ip link add uplink up mtu 9000 master br0 type veth peer name switch
    ip link set switch up
    before=$(cat /sys/class/net/br0/address /sys/class/net/br0/mtu)
    run blixard net create twenty --bridge br0 --vlan 20
    said 'vlan_filtering 1'
    ip link set br0 type bridge vlan_filtering 1
    run blixard net create thirty --bridge br0 --vlan 30
    eventually lan_is_usable '[[1], [1]]'
    blixard doctor >output || true
    said 'bridge vlan add dev uplink vid 20'
    bridge vlan add dev uplink vid 20
    bridge vlan add dev uplink vid 30
    run blixard vm create firewall --image guest --memory 64M --net twenty --net thirty
    must [ "$(taps_of_vlan 20),$(taps_of_vlan 30),$(taps_of_vlan 1)" = 0,1, ]
    must [ "$(cat /sys/class/net/br0/address /sys/class/net/br0/mtu)" = "$before" ]
    run blixard vm delete firewall --yes
    # shellcheck disable=SC2016 # The inner shell expands it, at each attempt.
    eventually sh -c '[ "$(ls /sys/class/net/br0/brif)" = uplink ]'
    eventually guest_is_alone
}

reinstall() {
    step "remove and reinstall: the service runs again"
    run dpkg --remove blixard
    said 'guests still run'
    must [ "$(unit ActiveState)" = inactive ]
    install_package new.deb
    eventually unit_is enabled active
    guest_is_unharmed
}

start_before_the_address() {
    step "the address comes late: more than ten starts, with growing waits"
    eventually has_restarted 11
    run journalctl --boot --unit blixard
    for wait in 250ms 1s 4s 15s; do said "trying again in $wait"; done
    ip address add $address/32 dev lo
    eventually runs_other_process_than 0

    step "the guest runs again, with its limits"
    eventually guest_has_limits
    run blixard vm delete web --yes
    eventually no_hypervisor_runs
}

keep_the_choice_of_the_admin() {
    step "doctor names the missing setting of a unit"
    mkdir /etc/systemd/system/blixard.service.d
    printf '[Service]\nDelegate=no\n' >/etc/systemd/system/blixard.service.d/check.conf
    must systemctl daemon-reload
    must systemctl restart blixard
    limits_finding
    said 'set Delegate=yes'
    rm -r /etc/systemd/system/blixard.service.d

    step "a disabled service stays disabled, and an upgrade restarts it only if it runs"
    must systemctl --quiet disable blixard
    node=$(unit MainPID)
    install_package new.deb
    eventually unit_is disabled active
    must runs_other_process_than "$node"
    run dpkg --remove blixard
    install_package new.deb
    said 'the service is disabled'
    eventually unit_is disabled inactive
}

purge() {
    step "policy-rc.d forbids the stop: the purge keeps the data of the running node"
    must systemctl --quiet enable --now blixard
    deny_actions
    # Without its unit, systemd hears no node, and ends it after two minutes. An emulated purge can take longer.
    must systemctl service-watchdogs no
    run dpkg --purge blixard
    rm /usr/sbin/policy-rc.d
    said 'a node still runs'
    must [ -e $data/node.key ]
    must systemctl stop blixard
    must systemctl service-watchdogs yes

    step "a first installation starts nothing"
    install_package new.deb
    said 'systemctl enable --now blixard'
    eventually unit_is disabled inactive

    step "purge, with the data directory as a mount point"
    echo "bind = \"$address:7001\"" >>"$settings"
    must systemctl --quiet enable --now blixard
    run dpkg --purge blixard
    said "the mount point $data is kept"
    must [ "$(ls -A $data)" = lost+found ]
    must [ -z "$(find /etc /run/ /var/lib/systemd -xdev -name 'blixard*' ! -path '/run/systemd/*')" ]
    must_not dpkg-query --status blixard 2>/dev/null
}

# The client is another user of this host.
as_ada() {
    runuser -u ada -- env HOME=/home/ada "$PWD/client/blixard" "$@"
}

manage_over_ssh() {
    step "ssh admits ada as root"
    chmod a+rx /root
    mkdir -p client /run/sshd /root/.ssh
    tar -xzf release/*.tar.gz --strip-components 1 -C client
    ssh-keygen -q -t ed25519 -N '' -f host-key
    runuser -u ada -- ssh-keygen -q -t ed25519 -N '' -f /home/ada/.ssh/id_ed25519
    cp /home/ada/.ssh/id_ed25519.pub /root/.ssh/authorized_keys
    echo "$address $(cat host-key.pub)" >/home/ada/.ssh/known_hosts
    /usr/sbin/sshd -f /dev/null -h "$PWD/host-key"

    step "an upgrade over ssh returns from a program that does not start"
    install_package old.deb
    echo "bind = \"$address:7001\"" >>"$settings"
    must systemctl --quiet enable --now blixard
    run as_ada host init root@$address
    run blixard image import --name guest guest.raw
    create_guest web
    hypervisor=$(hypervisors) old=$(blixard --version)
    must_not as_ada cluster upgrade --apply --release broken --yes >output 2>&1
    said 'the old one runs again'
    said 'this program is broken'
    must [ "$(blixard --version)" = "$old" ]

    step "an upgrade over ssh keeps the guest"
    # The emulated host is still busy with the start of the old node.
    eventually as_ada cluster status
    run as_ada cluster upgrade --apply --release release --yes
    must [ "$(blixard --version)" = "$(as_ada --version)" ]
    must guest_is_alone
    run blixard vm delete web --yes
    eventually no_hypervisor_runs
    run dpkg --purge blixard

    step "a host without the package gets the program, and runs guests with limits"
    mkdir -p /etc/blixard
    echo "bind = \"$address:7001\"" >"$settings"
    run as_ada host init root@$address --name second --no-test
    must [ "$(readlink "/proc/$(unit MainPID)/exe")" = /usr/local/bin/blixard ]
    eventually unit_is enabled active
    hash -r
    run blixard image import --name guest guest.raw
    create_guest web
    must guest_has_limits
}

if [ ! -e rebooted ]; then
    step "$(systemctl --version | head -n 1)"
    must mountpoint --quiet $data
    ip address add $address/32 dev lo

    upgrade_from_the_last_release
    use_the_networks
    restart_the_node
    reinstall

    step "reboot"
    touch rebooted
    systemctl --no-block reboot
else
    start_before_the_address
    keep_the_choice_of_the_admin
    purge
    manage_over_ssh

    step "passed"
    systemctl --no-block poweroff
fi
