#!/sh
# First process of the guest. Loads the drivers, and continues on the root disk.

# The node reads the reason from this line.
fail() {
    echo "blixard-init: failed: $*"
    stty onlcr
    exec poweroff -f
}

# The shell finds the other programs of busybox through /proc.
/busybox mount -t proc proc /proc
mount -t devtmpfs devtmpfs /dev
for module in /modules/*; do
    insmod "$module" || fail "cannot load the driver $module"
done

[ -b /dev/vda ] || fail "the VM has no virtio disk: a container needs --disk-bus virtio"
mount -t ext4 /dev/vda /disk || fail "cannot mount the root disk"
mount -o move /dev /disk/dev
mount -o move /proc /disk/proc
exec /busybox switch_root /disk /usr/libexec/init
