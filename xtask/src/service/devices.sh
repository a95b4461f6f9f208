# Runs as root in an emulated Debian 13 host that has KVM, an IOMMU, an NVMe controller and a USB stick. Its folder has
# new.deb and a static busybox. The disks of both devices begin with their names.
: || . functions.sh # Never runs: see .shellcheckrc.

nvme=0000:01:00.0
# The clock of this host is slow.
wait_seconds_max=120
poll_seconds=0.5

is_refused() {
    text=$1
    shift
    must_not blixard "$@" >output 2>&1
    said "$text"
}

driver_is() {
    [ "$(basename "$(readlink /sys/bus/pci/devices/$nvme/driver)")" = "$1" ]
}

# Checks the last line in which the guest has listed the beginnings of its disks.
guest_has() {
    blixard vm logs home | tr -d '\r' >guest.log
    tail -n 30 guest.log >&2
    grep -a '^disks:' guest.log | tail -n 1 | grep -qx "disks: *$1"
}

# The first byte resets QEMU's parser, which has got the echo of its own greeting.
to_monitor() {
    printf '\377{"execute": "qmp_capabilities"}\n' >&3
    printf '{"execute": "human-monitor-command", "arguments": {"command-line": "%s"}}\n' "$1" >&3
}

# The guest has the kernel of the host. It lists its disks whenever they change, and writes to each one.
# It also prints the kernel's messages about USB, which show why a stick is missing.
import_guest() {
    mkdir -p initrd/bin initrd/dev initrd/modules
    cp busybox initrd/bin
    modprobe --all --show-depends xhci_pci usb_storage sd_mod nvme | awk '$1 == "insmod" && !seen[$2]++ { print $2 }' >modules
    number=10
    while read -r module; do
        number=$((number + 1))
        cp "$module" "initrd/modules/$number-${module##*/}"
    done <modules
    cat >initrd/init <<'END'
#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t devtmpfs dev /dev
for module in /modules/*; do insmod $module; done
cat /dev/kmsg | while read -r message; do
    case $message in *usb* | *xhci* | *'sd '*) echo "kernel: $message" ;; esac
done &
while sleep 0.2; do
    line=disks:
    for disk in /dev/nvme?n1 /dev/sd?; do
        [ -b $disk ] && echo from-guest | dd of=$disk bs=512 seek=1 conv=sync,fsync 2>/dev/null &&
            line="$line $(dd if=$disk bs=512 count=1 iflag=direct 2>/dev/null | tr -d '\0')"
    done
    [ "$line" = "$last" ] || echo "$line"
    last=$line
done
END
    chmod +x initrd/init
    (cd initrd && find . | ../busybox cpio -o -H newc) >initrd.cpio 2>/dev/null
    run blixard image import --name guest --kernel "/boot/vmlinuz-$(uname -r)" --initrd initrd.cpio --cmdline 'quiet mitigations=off'
}

install_the_service() {
    install_package new.deb
    printf '%s\n' 'bind = "127.0.0.1:7001"' 'accelerator = "kvm"' \
        'raft = { heartbeat_ms = 500, election_min_ms = 3000, election_max_ms = 4000 }' >"$settings"
    must systemctl --quiet enable --now blixard
    eventually prints ', KVM' cluster status
}

use_a_pool() {
    step "the service uses a file system that is mounted after its start"
    mkdir /mnt/bulk
    must mount -t tmpfs bulk /mnt/bulk
    run blixard pool add bulk /mnt/bulk/blixard --host 1
    run blixard image import --name sector guest.raw
    run blixard vm create small --image sector --memory 64M --pool bulk
    eventually guest_has_booted small
    must ls /mnt/bulk/blixard/*/*/disk.qcow2 >/dev/null
    run blixard vm set small --pool default
    eventually sh -c '! ls /mnt/bulk/blixard/*/*/disk.qcow2'
    run blixard vm stop small --force
    run blixard vm delete small --yes
}

name_the_devices() {
    step "without the drop-in, a refusal names it"
    is_refused passthrough.conf device add disks --host 1 --pci $nvme
    mkdir /etc/systemd/system/blixard.service.d
    cp /usr/share/blixard/passthrough.conf /etc/systemd/system/blixard.service.d
    must systemctl daemon-reload
    must systemctl restart blixard

    step "an admin names devices, but none that the host needs"
    eventually prints STICK-1 device list --host 1
    root=$(basename "$(readlink -f /sys/block/vda/device/..)")
    is_refused vda device add root --host 1 --pci "$root"
    mke2fs -q -F /dev/nvme0n1
    must mount /dev/nvme0n1 /srv
    is_refused nvme0n1 device add disks --host 1 --pci $nvme
    must umount /srv
    must dd if=nvme.raw of=/dev/nvme0n1 conv=fsync status=none
    run blixard device add disks --host 1 --pci $nvme
    run blixard device add stick --host 1 --serial STICK-1
    must driver_is nvme
    must prints '^ok  *devices' doctor
}

pass_both() {
    step "a confined guest reads and writes the NVMe controller"
    import_guest
    run blixard vm create home --image guest --memory 256M --device disks
    eventually guest_has this-is-nvme
    must driver_is vfio-pci
    qemu=$(hypervisors)
    must grep -q '^Seccomp:[[:space:]]*2' "/proc/$qemu/status"
    must_not grep -q '^Uid:[[:space:]]*0[[:space:]]' "/proc/$qemu/status"
    is_refused 'device disks' vm suspend home

    step "the running guest gets the stick, also after it was unplugged"
    run blixard vm set home --device stick
    eventually guest_has 'this-is-nvme this-is-stick'
    to_monitor 'device_del stick'
    eventually guest_has this-is-nvme
    eventually prints 'not plugged in' device list
    to_monitor 'device_add usb-storage,id=stick,bus=usb.0,port=2,serial=STICK-1,drive=stick'
    eventually guest_has 'this-is-nvme this-is-stick'

    step "the guest keeps both when its node is killed"
    must kill -KILL "$(unit MainPID)"
    eventually prints ', KVM' cluster status
    to_monitor 'device_del stick'
    eventually guest_has this-is-nvme
    to_monitor 'device_add usb-storage,id=stick,bus=usb.0,serial=STICK-1,drive=stick'
    eventually guest_has 'this-is-nvme this-is-stick'
    must [ "$(hypervisors)" = "$qemu" ]
}

has_text_of_guest() {
    dd if="$1" bs=512 skip=1 count=1 iflag=direct status=none | grep -aq from-guest
}

give_them_back() {
    step "the guest keeps the controller until it ends, and cannot be saved with it"
    run blixard vm set home --unset device
    eventually guest_has this-is-nvme
    is_refused 'could not be suspended, and runs on' vm suspend home
    must prints 'still has a PCI device' events --vm home
    must driver_is vfio-pci
    must [ "$(hypervisors)" = "$qemu" ]

    step "the host gets its devices back"
    run blixard vm set home --restart never
    must kill -KILL "$qemu"
    run blixard vm stop home --force
    eventually driver_is nvme
    eventually has_text_of_guest /dev/nvme0n1

    run blixard vm set home --device stick
    run blixard vm start home
    eventually guest_has this-is-stick
    must driver_is nvme
    run blixard vm set home --unset device
    eventually guest_has ''
    run blixard device remove disks stick --host 1
    run blixard vm stop home --force
}

echo -1 >/proc/sys/kernel/panic
# QEMU changes flags of its first processor from the threads of the others. A guest there can corrupt the host's kernel.
must systemctl set-property system.slice AllowedCPUs=1-2
exec 3<>/dev/ttyS2
stty raw -echo <&3
cat <&3 >monitor.log &
install_the_service
use_a_pool
name_the_devices
pass_both
give_them_back
step "passed"
systemctl poweroff --force
