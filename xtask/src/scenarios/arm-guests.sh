# ARM guests on nodes that emulate them. Node 1 runs guests for x86-64. QEMU_7 and QEMU_NEWEST are folders with these
# programs, each beside the firmware of its suite.
: || { . prelude.sh; . nodes.sh; . arm.sh; } # Never runs: see .shellcheckrc.

with_qemu() {
    export BLIXARD_ARCHITECTURE=arm64
    unset BLIXARD_QEMU BLIXARD_FIRMWARE_DIR
    [ -z "$1" ] || export BLIXARD_QEMU="$1/qemu-system-aarch64" BLIXARD_FIRMWARE_DIR="$1/../root/usr/share/AAVMF"
}
join() {
    with_qemu "$2"
    start "$1" --join "$(blixard cluster token create)"
    soon prints "^$1 .* 0/[1-9].* emulated for arm64" cluster status
}

step "each QEMU passes the test of a host"
for qemu in "$QEMU_7" "" "$QEMU_NEWEST"; do
    (with_qemu "$qemu" && "$PROGRAM" doctor --test >doctor.log) || true
    grep -q '^ok  *resume' doctor.log
done

step "each image goes to the hosts of its architecture"
start 1
join 2 ""
join 3 ""
must_print 'disk for arm64' image import arm.raw
blixard image import pc.raw
blixard vm create pc --image pc --memory 64M
same "$(node_of pc)" 1
must_print "runs arm64 guests, and the VM's image is for amd64" vm migrate pc --to 2 --cold
must_print 'has no BIOS' vm create bios --image arm --firmware bios
blixard vm create db --image arm --memory 512M --vcpus 2 --node 2
blixard vm set db --unset node
must_print "runs amd64 guests, and the VM's image is for arm64" vm migrate db --to 1 --cold
reach db
same "$(in_guest 'uname -m; nproc' | xargs)" 'aarch64 2'

step "a running guest gets a volume, and moves live"
blixard volume create data --size 8M
blixard volume attach data db
eventually eval '[ -n "$(in_guest "ls /dev/sda 2>/dev/null")" ]'
put_variable first
for node in 3 2; do move_live $node; done

step "it moves to other versions of QEMU and of the firmware, but only cold"
join 4 "$QEMU_7"
join 5 "$QEMU_NEWEST"
must_print 'an emulated ARM guest of QEMU .* cannot continue there' vm migrate db --to 5
for node in 4 5; do
    blixard vm migrate db --to $node --cold
    await_boot
    holds_variable first
done
# The machine type is that of the oldest QEMU.
! grep -i deprecated node*/vms/*/guard.stderr | grep -v 'Machine type' || exit 1

step "it is suspended, and shuts down at its power button"
blixard vm suspend db
blixard vm resume db
same "$(boot_id)" "$boot"
put saved
blixard vm snapshot create db saved
put later
blixard vm stop db
must_print 'guest: power button' vm logs db

step "a snapshot and a backup bring back its disk and its UEFI variables"
blixard vm snapshot restore db saved --yes
mkdir backups
blixard backup target add folder "$PWD/backups" --key-file folder.key
blixard backup create db --target folder
blixard vm delete db --yes
blixard image delete arm --yes
blixard backup restore db --target folder --name db
blixard vm start db
reach db
holds saved
holds_variable first

step "with HA, it fails over to an ARM host when its own dies"
put last
blixard vm set db --ha
eventually prints '^HA  *active' vm status db
lost=$(node_of db)
qemu=$(blixard vm status db -o json | field pid)
kill_node "$lost"
kill -KILL "$qemu"
await_boot
[ "$(node_of db)" != "$lost" ]
[ "$(node_of db)" != 1 ]
holds last
holds_variable first
blixard vm stop db --force

step "a CD boots, beside a disk on NVMe and a TPM, and is ejected"
xorriso -as mkisofs -quiet -o arm.iso -e esp.img -no-emul-boot cd 2>/dev/null
must_print 'disk for arm64' image import --name installer arm.iso
blixard vm create installer --image installer --memory 512M --disk 64M --disk-bus nvme --tpm
reach installer
same "$(in_guest 'ls /dev/nvme0n1 /sys/firmware/acpi/tables/TPM2 | wc -l; dd if=/dev/sr0 bs=1 skip=32769 count=5' | xargs)" '2 CD001'
"$PROGRAM" vm screen installer --port 5900 >screen.log 2>&1 &
eventually eval '[ "$(ask 127.0.0.1 5900 "" | head -c 3)" = RFB ]'
blixard vm cd eject installer
eventually eval '[ "$(in_guest "head -c 1 /dev/sr0 >/dev/null || echo empty")" = empty ]'
blixard vm delete installer --yes

step "a kernel boots without firmware, and reboots"
must_print 'kernel for arm64' image import --name kernel --kernel vmlinuz --initrd initrd --cmdline quiet
blixard vm create small --image kernel --memory 256M
reach small
in_guest 'reboot -f >/dev/null &'
await_boot
must_print 'guest: ready' vm logs small
