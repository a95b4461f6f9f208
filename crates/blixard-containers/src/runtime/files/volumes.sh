# Mounts the volumes of the workload. Each function prints the reason of its failure.

# Prints the device that has this serial number. The driver finds its disks in the background.
device_of() {
    for _ in $(seq 100); do
        for disk in /sys/block/sd*; do
            if [ "$(tail -c +5 "$disk/device/vpd_pg80" 2>/dev/null)" = "$1" ] && [ -b "/dev/${disk##*/}" ]; then
                echo "/dev/${disk##*/}"
                return 0
            fi
        done
        sleep 0.1
    done
    return 1
}

# Content of a volume's last block while mke2fs runs.
mark='blixard is formatting this volume'

last_block_of() { echo $(($(cat "/sys/block/${1##*/}/size") / 8 - 1)); }
write_last_block() { dd of="$1" bs=4096 count=1 seek="$(last_block_of "$1")" conv=sync,notrunc,fsync status=none; }
has_mark() { [ "$(dd if="$1" bs=4096 skip="$(last_block_of "$1")" status=none | tr -d '\0')" = "$mark" ]; }

# Each table of partitions and each file system has bytes in the first MiB. So does a volume whose guest was killed while
# it formatted. mke2fs writes the first block last.
is_blank() {
    cmp -s -n 4096 "$1" /dev/zero || return 1
    cmp -s -n 1048576 "$1" /dev/zero || has_mark "$1"
}

# The file system ends before the mark, and takes that block when it grows.
format() {
    echo "$mark" | write_last_block "$1" || return 1
    # The shell would prefer the mke2fs of busybox.
    /usr/sbin/mke2fs -q -t ext4 -b 4096 -m 0 -E nodiscard,assume_storage_prezeroed=1 "$1" "$(last_block_of "$1")" || return 1
    write_last_block "$1" </dev/zero
}

# Gives a new volume a copy of the image's folder $2. A subfolder hides lost+found, which databases refuse.
fill() {
    # A link in the image means a path in the image.
    mkdir -p /workload/.blixard && mount -o bind /usr /workload/.blixard || return 1
    original=/workload$(chroot /workload /.blixard/bin/busybox realpath "$2" 2>/dev/null)
    umount /workload/.blixard

    rm -rf "$1/_data.new"
    if [ "$original" != /workload ] && [ -d "$original" ]; then
        cp -a "$original" "$1/_data.new"
    else
        mkdir "$1/_data.new"
    fi && sync && mv "$1/_data.new" "$1/_data"
}

# Mounts the volume with the serial number $1 at /run/mounts/$1, for the folder $2 of the workload.
mount_volume() {
    top=/run/volumes/$1
    [ ! -d "$top" ] || return 0
    device=$(device_of "$1") || { echo "the VM has no volume $1 for $2"; return 1; }
    if is_blank "$device"; then
        format "$device" >&2 || { echo "cannot format volume $1"; return 1; }
    fi
    mkdir -p "$top" "/run/mounts/$1"
    mount -t ext4 -o discard "$device" "$top" >&2 || { echo "volume $1 is neither blank nor ext4"; return 1; }
    resize2fs "$device" >/run/resize.log 2>&1 || cat /run/resize.log >&2

    # The files that another system has put on the volume stay where they are.
    if ! ls -A "$top" | grep -qvFx -e lost+found -e _data.new; then
        fill "$top" "$2" >&2 || { echo "cannot copy $2 to volume $1"; return 1; }
    fi
    [ ! -d "$top/_data" ] || top=$top/_data
    mount -o bind "$top" "/run/mounts/$1" >&2 || { echo "cannot mount volume $1"; return 1; }
}

mount_volumes() {
    for module in /usr/lib/modules/*.ko; do
        insmod "$module" >&2 || { echo "cannot load the driver $module"; return 1; }
    done
    printf %s "$volumes" | while read -r serial path; do
        mount_volume "$serial" "$path" </dev/null || exit 1
    done
}
