#!/bin/sh
# Records disks.tar.gz for `e2e/released_disks.rs`, as root: record-disks.sh /absolute/path/to/blixard
# The archive has the data directory of a node with QEMU, a pool, and two backup targets. Its keys belong to no other
# cluster.
set -eu
program=$1
archive=$(cd "$(dirname "$0")" && pwd)/disks.tar.gz

# The namespaces keep this machine's name and addresses out of the recording.
if [ "${2:-}" != isolated ]; then
    exec unshare --mount --uts --net sh "$0" "$program" isolated
fi
hostname recorded
ip link set lo up
# The state and the links to a pool have its absolute path, so the test mounts its folder here, too.
work=/var/tmp/blixard-recording
mkdir -p $work
mount -t tmpfs -o size=4G tmpfs $work
cp "$program" $work/blixard
program=$work/blixard
cd $work
export BLIXARD_STATE_DIR="$work/state" BLIXARD_CONFIG_DIR="$work/config" BLIXARD_ENABLE_PORT_MAPPING=false

"$program" node --id 1 --bind 127.0.0.1:17001 --data-dir data1 &
node=$!
trap 'kill -9 $node 2>/dev/null || true' EXIT
until "$program" pool add fast $work/fast --host 1; do
    kill -0 $node
    sleep 0.2
done

# The boot sector halts. All other bytes of the image are an `i`.
{ printf '\372\364'; yes i | tr -d '\n' | head -c 508; printf '\125\252'; yes i | tr -d '\n' | head -c 65024; } >image.raw
"$program" image import --name halt image.raw
"$program" volume create data --size 2M --pool fast
"$program" vm create db --image halt --memory 64M --disk 4M --volume data --net user
"$program" vm create pooled --image halt --memory 64M --disk 4M --net user --pool fast
"$program" vm create deleted --image halt --memory 64M --disk 4M --net user
"$program" vm stop db pooled deleted --force

# Fills 4 KiB of each disk and of the volume with a letter, at an offset in KiB.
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
for vm in db pooled deleted; do
    "$program" vm snapshot create $vm first
done
"$program" backup create db --target plain
write b 1536
"$program" backup create db --target encrypted
write c 2044

# The trash gets a deleted VM, and a replaced disk in the pool.
"$program" vm delete deleted --yes
"$program" vm snapshot restore pooled first --yes
"$program" trash list

kill -9 $node
wait $node || true
tar --create --gzip --sparse --owner=0 --group=0 --numeric-owner --file "$archive" \
    data1 fast state/client.key encrypted plain backup.key
