# Imports a disk on XFS, where the node's copy shares its blocks.
: || . prelude.sh # Never runs: see .shellcheckrc.

truncate -s 1G xfs.raw
mkfs.xfs -q xfs.raw
mkdir xfs
mount -o loop xfs.raw xfs
export BLIXARD_NODE_ADDR="$PWD/xfs/node/node-1-registry.json" BLIXARD_HYPERVISOR=fake
start_node --id 1 --data-dir xfs/node
used_mib() { sync -f xfs && df --output=used -m xfs | tail -n 1; }

step "an import from the node's file system takes no space"
head -c 200M /dev/urandom >original.raw
printf '\125\252' | dd of=original.raw bs=1 seek=510 conv=notrunc status=none
cp original.raw xfs/disk.raw
before=$(used_mib)
blixard image import --name shared xfs/disk.raw
[ $(($(used_mib) - before)) -lt 20 ]

step "a later change of the file does not reach the image"
dd if=/dev/zero of=xfs/disk.raw bs=1M count=5 conv=notrunc status=none
blixard image verify shared
blixard image export shared -o - | cmp - original.raw

step "a file on another file system is copied"
printf other | dd of=original.raw bs=1 seek=4096 conv=notrunc status=none
blixard image import --name copied original.raw
[ $(($(used_mib) - before)) -ge 200 ]
blixard image export copied -o - | cmp - original.raw
