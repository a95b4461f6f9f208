#!/bin/sh
# Records disks.tar.gz for `e2e/released_disks.rs`: record-disks.sh /absolute/path/to/blixard
# The archive has the data directory of a node with QEMU, and two backup targets. Its keys belong to no other cluster.
set -eu
program=$1
archive=$(cd "$(dirname "$0")" && pwd)/disks.tar.gz
work=$(mktemp -d)
cd "$work"
export BLIXARD_STATE_DIR="$work/state" BLIXARD_CONFIG_DIR="$work/config" BLIXARD_ENABLE_PORT_MAPPING=false

"$program" node --id 1 --bind 127.0.0.1:17001 --data-dir data1 &
node=$!
trap 'kill -9 $node 2>/dev/null || true; rm -rf "$work"' EXIT
until "$program" vm list; do
    kill -0 $node
    sleep 0.2
done

# The boot sector halts. All other bytes of the image are an `i`.
{ printf '\372\364'; yes i | tr -d '\n' | head -c 508; printf '\125\252'; yes i | tr -d '\n' | head -c 65024; } >image.raw
"$program" image import --name halt image.raw
"$program" volume create data --size 2M
"$program" vm create db --image halt --memory 64M --disk 4M --volume data --net user
"$program" vm stop db --force

# Fills 4 KiB of the disk and of the volume with a letter, at an offset in KiB.
write() {
    for disk in data1/vms/*/disk.qcow2 data1/vms/volumes/*/disk.qcow2; do
        qemu-io --image-opts -c "write -P $(printf %d "'$1") $2k 4k" \
            "driver=qcow2,file.filename=$disk,backing="
    done
}

mkdir encrypted plain
"$program" backup target add encrypted "$work/encrypted" --key-file backup.key
"$program" backup target add plain "$work/plain" --no-encryption
write a 1024
"$program" vm snapshot create db first
"$program" backup create db --target plain
write b 1536
"$program" backup create db --target encrypted
write c 2044

kill -9 $node
wait $node || true
tar --create --gzip --sparse --owner=0 --group=0 --numeric-owner --file "$archive" \
    data1 state/client.key encrypted plain backup.key
