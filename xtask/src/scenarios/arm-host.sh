# Nodes 2 and 3 are the program of PACKAGE, on an emulated ARM host with KVM. Node 1 runs on this machine.
: || { . prelude.sh; . nodes.sh; . arm.sh; } # Never runs: see .shellcheckrc.

address=10.9.0.1
# Emulation makes each step of a node some twenty times slower. The host has a slow clock instead.
export BLIXARD_RAFT_HEARTBEAT_MS=500 BLIXARD_RAFT_ELECTION_MIN_MS=5000 BLIXARD_RAFT_ELECTION_MAX_MS=6000
settings='BLIXARD_RAFT_HEARTBEAT_MS=200 BLIXARD_RAFT_ELECTION_MIN_MS=1500 BLIXARD_RAFT_ELECTION_MAX_MS=2000'

on_host() { ask 10.9.0.2 23 "$1"; }
host_answers() { kill -0 "$host" || exit 1; [ "$(on_host 'echo ready')" = ready ]; }
has_log() { on_host "cat /tmp/$1" >"$1" && grep -q "$2" "$1"; }
start_on_host() {
    on_host "$settings blixard node --id $1 --bind 10.9.0.2:700$1 --data-dir /data/node$1 ${2:-} >/tmp/node$1.log 2>&1 </dev/null &
        echo \$! >/tmp/node$1.pid"
    eventually has_log "node$1.log" 'is ready'
}

step "the host boots with the files of the package"
cp -a "$DEBIAN" root
dpkg -x "$PACKAGE" root
mkdir -p root/busybox root/data root/dev root/proc root/run root/sys root/tmp
echo root:x:0:0::/tmp:/bin/sh >root/etc/passwd
cat >root/start <<'END'
#!/usr/bin/busybox sh
/usr/bin/busybox --install -s /busybox
export PATH=/usr/sbin:/usr/bin:/busybox HOME=/tmp
mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev; mount -t tmpfs tmp /tmp
modprobe -a virtio_net tun vhost_net
echo /usr/sbin/modprobe >/proc/sys/kernel/modprobe
ip link set lo up; ip link set eth0 up; ip address add 10.9.0.2/24 dev eth0
exec nc -ll -p 23 -e sh
END
chmod +x root/start
mke2fs -q -t ext4 -d root host.raw 4G
rm -r root
cp -a guest boot
cat >boot/init <<'END'
#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t devtmpfs dev /dev
for module in /modules/*; do insmod $module; done
mkdir /disk && mount -t ext4 /dev/vda /disk && exec switch_root /disk /start
END
archive boot >host.initrd

ip tuntap add host0 mode tap
ip address add $address/24 dev host0
ip link set host0 up
set -- -nodefaults -no-reboot -display none -serial file:host.log -accel tcg -cpu cortex-a72,cntfrq=250000000 -smp 2 -m 4G \
    -machine virt,virtualization=on,gic-version=3 -kernel vmlinuz -initrd host.initrd -append 'quiet mitigations=off panic=-1' \
    -drive file=host.raw,format=raw,if=virtio,cache=unsafe -device virtio-rng-pci \
    -netdev tap,id=net,ifname=host0,script=no,downscript=no -device virtio-net-pci,netdev=net,romfile=
# Linux takes its timer for a faster one. Time then passes 12 times slower there, so the deadlines of a live move hold.
qemu-system-aarch64 "$@" -machine dumpdtb=host.dtb
fdtput --type u host.dtb /timer clock-frequency 3000000000
qemu-system-aarch64 "$@" -dtb host.dtb &
host=$!
start 1
eventually host_answers

step "it passes its own test, with KVM"
on_host 'blixard doctor --test >/tmp/doctor.log 2>&1 </dev/null &'
eventually has_log doctor.log ' removal '
grep -q 'KVM runs guests' doctor.log
grep -q '^ok  *resume' doctor.log
! grep '^failure' doctor.log || exit 1

step "its nodes join, vote, hold images, and get no VM for x86-64"
for node in 2 3; do start_on_host $node "--join $(blixard cluster token create)"; done
eventually prints '^3 .* voter .* 0/[1-9].* KVM for arm64' cluster status
blixard cluster set --copies 3
blixard image import pc.raw
blixard vm create pc --image pc --memory 64M
same "$(node_of pc)" 1
must_print "runs arm64 guests, and the VM's image is for amd64" vm migrate pc --to 2 --cold
blixard vm delete pc --yes
eventually prints ' 1, 2, 3 ' image list

step "a guest boots by UEFI under KVM, and moves live"
blixard image import arm.raw
blixard vm create db --image arm --memory 256M --node 2 --timeout 10m
blixard vm set db --unset node
reach db
same "$(blixard vm status db -o json | field accelerator)" kvm
put_variable first
put saved
blixard vm snapshot create db saved
move_live 3

step "after the loss of its node, it starts from its replica"
blixard vm set db --replicas 1
put last
blixard vm stop db
eventually prints 'node 2: in sync, has all data' vm status db
on_host 'kill -KILL $(cat /tmp/node3.pid)'
eventually prints '^3 .* unreachable' cluster status
blixard vm failover db --yes
blixard vm start db
await_boot
holds last
holds_variable first

step "the ARM nodes keep the cluster without the other one"
start_on_host 3
kill_node 1
on_host 'cat /data/node2/node-2-registry.json' >node2.json
key=$(on_host 'blixard client id 2>/dev/null </dev/null')
eventually blixard client grant "$key" --role admin --addr "$PWD/node2.json"
eventually eval '[ "$(on_host "blixard vm set db --label kept=yes >/dev/null </dev/null && echo done")" = done ]'
kill -KILL "$host"
