# Builds an ARM guest of Debian's kernel, busybox and boot loader, which are in the folder DEBIAN: as vmlinuz and initrd,
# as the disk arm.raw, and as the CD arm.iso. The guest runs the commands that arrive at its port 23.
prints() { text=$1 && shift && blixard "$@" 2>&1 | grep -aq -- "$text"; }
must_print() { prints "$@" || { echo "not printed: $*" >&2; exit 1; }; }
field() { sed -n "s/^ *\"$1\": \"\{0,1\}\([^\",]*\).*/\1/p" | head -n 1; }
node_of() { blixard vm status "$1" -o json | field node; }
ask() { printf '%s\nexit\n' "$3" | timeout 120 "$BUSYBOX" nc "$1" "$2" 2>/dev/null; }
in_guest() { ask 127.0.0.1 2323 "$1"; }
boot_id() { in_guest 'cat /proc/sys/kernel/random/boot_id'; }
has_booted() { boot=$(boot_id) && [ -n "$boot" ] && [ "$boot" != "${earlier_boot:-}" ]; }
await_boot() { eventually has_booted && earlier_boot=$boot; }
# Leads in_guest to this VM, and waits for its boot.
reach() {
    [ -z "${forward:-}" ] || { kill "$forward" && wait "$forward" 2>/dev/null; } || true
    "$PROGRAM" vm forward "$1" 2323:23 >forward.log 2>&1 &
    forward=$!
    await_boot
}
# Writes a word to a sector behind the partition, or reads it.
put() { same "$(in_guest "echo $1 | dd of=/dev/vda seek=200000 conv=sync,fsync 2>/dev/null && echo done")" "done"; }
holds() { same "$(in_guest 'dd if=/dev/vda skip=200000 count=1 iflag=direct 2>/dev/null | head -n 1')" "$1"; }
# Does the same with a UEFI variable.
variable=/sys/firmware/efi/efivars/Test-12345678-1234-1234-1234-123456789abc
put_variable() { same "$(in_guest "printf '\\7\\0\\0\\0$1' >$variable && echo done")" "done"; }
holds_variable() { same "$(in_guest "tail -c +5 $variable")" "$1"; }
move_live() {
    put "before-$1"
    same "$(blixard vm migrate db --to "$1" -o json | field mode)" live
    same "$(boot_id)" "$boot"
    holds "before-$1"
}

release=$(ls "$DEBIAN/usr/lib/modules")
cp "$DEBIAN/boot/vmlinuz-$release" vmlinuz
[ -e "$DEBIAN/lib" ] || ln -s usr/lib "$DEBIAN/lib"
[ -e "$DEBIAN/lib/modules/$release/modules.dep" ] || depmod -b "$DEBIAN" "$release"
archive() { (cd "$1" && find . | "$BUSYBOX" cpio -o -H newc 2>/dev/null); }

mkdir -p guest/bin guest/dev guest/modules guest/proc guest/sys
cp "$DEBIAN/usr/bin/busybox" guest/bin
modprobe -d "$DEBIAN" -S "$release" --show-depends --all virtio_pci virtio_blk virtio_net virtio_scsi sd_mod sr_mod \
    efivarfs evdev | awk '$1 == "insmod" && !seen[$2]++ { print $2 }' >modules
number=10
# shellcheck disable=SC2013 # Each line is one word.
for module in $(cat modules); do
    number=$((number + 1))
    xz -dc "$module" >"guest/modules/$number.ko"
done
printf '#!/bin/sh\n[ "$1" != bound ] || { ip address add "$ip/$mask" dev eth0; ip route add default via "$router" onlink dev eth0; }\n' >guest/lease
cat >guest/init <<'END'
#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev
for module in /modules/*; do insmod $module; done
mount -t efivarfs none /sys/firmware/efi/efivars
ip link set eth0 up
udhcpc -q -T 1 -s /lease
(head -c 1 /dev/input/event0 && echo 'guest: power button' && poweroff -f) &
echo 'guest: ready'
nc -ll -p 23 -e sh
END
chmod +x guest/init guest/lease
archive guest >initrd

mkdir -p esp/EFI/BOOT esp/loader/entries
cp "$DEBIAN/usr/lib/systemd/boot/efi/systemd-bootaa64.efi" esp/EFI/BOOT/BOOTAA64.EFI
cp vmlinuz initrd esp
printf 'linux /vmlinuz\ninitrd /initrd\noptions quiet\n' >esp/loader/entries/guest.conf
mkdir cd
mformat -C -i cd/esp.img -T 122880 ::
mcopy -s -i cd/esp.img esp/* ::
truncate -s 128M arm.raw
printf 'label: gpt\nstart=2048, size=122880, type=uefi\n' | sfdisk --quiet arm.raw
dd if=cd/esp.img of=arm.raw bs=1M seek=1 conv=notrunc,sparse status=none
# A disk that a BIOS starts, and that then halts.
printf '\364\353\375' >pc.raw
truncate -s 510 pc.raw
printf '\125\252' >>pc.raw
truncate -s 1M pc.raw

