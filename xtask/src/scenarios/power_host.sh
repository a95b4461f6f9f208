# Starts the cluster of the scenarios with cuts of power. The stopped VM db is on node 2, and its replica on a further host.
# That host is a VM with node 3. Killing its QEMU loses all that its kernel has not written to its disk.
: || { . prelude.sh; . disks.sh; . nodes.sh; } # Never runs: see .shellcheckrc.

address=10.9.0.1

# Runs a shell command on the host of node 3.
on_host() { printf '%s\nexit\n' "$1" | timeout 180 "$BUSYBOX" nc 10.9.0.3 23 2>/dev/null; }
host_is_ready() { kill -0 "$host" && on_host 'cat /tmp/node.log' >node3.log && grep -qi 'is ready' node3.log; }
# The limit of writes keeps each step of the node long enough for a cut to hit it.
power_on() {
    qemu-system-x86_64 -nodefaults -no-reboot -display none -serial file:host.log -accel tcg -cpu max -m 1024 \
        -kernel "$KERNEL" -initrd host.initrd -append 'console=ttyS0 quiet mitigations=off panic=-1 rdinit=/host-init' \
        -drive file=host.raw,format=raw,if=virtio,throttling.iops-write=100 -device virtio-rng-pci \
        -nic tap,ifname=host0,script=no,downscript=no,model=virtio-net-pci &
    host=$!
    soon host_is_ready
}
# Prints a command that waits for a path. A new process for each look would take the host's processor from the node.
pause='read -t 0.005 <>/run/never'
until_exists() { echo "until [ -e $1 ]; do $pause; done"; }
# Cuts the power after a command on the host. Before every second cut, the host commits the journal of its file system.
# New names and lengths of files then outlast the cut, and data that nothing has flushed does not.
cut_power_after() {
    cuts=$((${cuts:-0} + 1))
    commit=$([ $((cuts % 2)) = 0 ] && echo 'date >/other && sync /other' || echo true)
    same "$(on_host "$1; $commit; echo reached")" reached
    kill -KILL "$host"
    { wait "$host" || true; } 2>/dev/null
}

build_host() {
    mkdir -p root/bin root/data root/dev root/etc root/proc root/run root/sys root/tmp root/usr/bin root/usr/share
    cp "$BUSYBOX" root/bin/busybox
    for applet in $("$BUSYBOX" --list | grep -vx busybox); do ln -s busybox "root/bin/$applet"; done
    strip -o root/usr/bin/blixard "$PROGRAM"
    cp "$(command -v qemu-img)" "$(command -v qemu-system-x86_64)" root/usr/bin
    ldd root/usr/bin/* | sed -n 's|.*[[:space:]]\(/[^ ]*\) (0x.*|\1|p' | sort -u | xargs cp -L --parents -t root
    cp -RL /usr/share/qemu /usr/share/seabios root/usr/share 2>/dev/null || true
    echo root:x:0:0::/tmp:/bin/sh >root/etc/passwd
    cat >root/start <<START
export PATH=/usr/bin:/bin HOME=/tmp
mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev; mount -t tmpfs tmp /tmp; mount -t tmpfs run /run
mkfifo /run/never
echo 0 >/proc/sys/vm/dirty_writeback_centisecs
ip link set lo up; ip link set eth0 up; ip address add 10.9.0.3/24 dev eth0
blixard node --id 3 --bind 10.9.0.3:7003 --data-dir /data --join $(blixard cluster token create) >/tmp/node.log 2>&1 &
exec nc -ll -p 23 -e sh
START
    mke2fs -q -t ext4 -E lazy_itable_init=0 -d root host.raw 4G

    # With these options, the file system writes only what a program flushes.
    cat >host-init <<'INIT'
#!/bin/sh
mount -t devtmpfs dev /dev
while read -r module; do insmod "/lib/modules/$module"; done </lib/modules/order
until [ -b /dev/vda ]; do usleep 10000; done
mount -t ext4 -o commit=600,noauto_da_alloc /dev/vda /root
exec switch_root /root /bin/sh /start
INIT
    chmod +x host-init
    echo host-init | "$BUSYBOX" cpio -o -H newc | gzip | cat "$INITRD" - >host.initrd
}

# Has the guest write to both disks, and makes a snapshot. The file NAME.sums has what the disks must then contain.
write_snapshot() {
    for mib in 1 7 12; do write $mib 1; done
    head -c 1M /dev/urandom >random
    blixard vm exec db 'dd of=/dev/sda ibs=64k obs=1M seek=3 conv=fsync 2>/dev/null' <random
    dd if=random of=volume-model bs=1M seek=3 conv=notrunc status=none
    cat model volume-model | md5sum >"$1.sums"
    blixard vm snapshot create db "$1" >/dev/null
}
export_disks() {
    rm -f disk.qcow2 volume.qcow2
    blixard vm export-disk db disk.qcow2 && blixard vm export-disk db volume.qcow2 --volume data
}

ip tuntap add host0 mode tap
ip address add 10.9.0.1/24 dev host0
ip link set host0 up
start 1
blixard cluster cordon 1
start 2 --join "$(blixard cluster token create)"
run_db 16M --node 2
blixard volume create data --size 8M
blixard volume attach data db
truncate -s 8M volume-model
blixard vm exec db 'load-volumes; until [ -b /dev/sda ]; do sleep 1; done'
write_snapshot first
write_snapshot second
blixard vm stop db --force
build_host
power_on
blixard vm set db --replicas 1 --unset node
