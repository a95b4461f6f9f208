# Makes the disks of the guest. Arguments: a Debian cloud image, a folder whose subfolder `check` has the files for the
# guest, and arguments for its kernel. The folder gets root.raw, which runs check.sh at each boot, and the empty file
# system data.raw.
# Runs as root, in a mount namespace of its own.
set -eu
cd "$2"
mke2fs -q -t ext4 -L data data.raw 2G
qemu-img convert -O raw "$1" root.raw
start=$(sfdisk --dump root.raw | sed -n 's/^root.raw1 : start= *\([0-9]*\),.*/\1/p')
mkdir root
mount -o loop,offset=$((start * 512)) root.raw root

cp -r check root/root/check
# The second serial port carries the output of the check, and the first one the console.
cat >root/etc/systemd/system/check.service <<END
[Service]
Type=idle
WorkingDirectory=/root/check
Environment=HOME=/root
ExecStart=/bin/sh -c 'sh -eu check.sh >/dev/ttyS1 2>&1 || systemctl poweroff --force --force'
END
ln -s ../check.service root/etc/systemd/system/multi-user.target.wants/

# On a busy machine, udev takes longer to find a disk than systemd waits by default.
sed -i '/boot.efi/d' root/etc/fstab
mkdir root/var/lib/blixard
echo '/dev/vdb /var/lib/blixard ext4 x-systemd.device-timeout=0 0 0' >>root/etc/fstab

# The guest has no network card, and these services would only cost time or take the lock of dpkg.
touch root/etc/cloud/cloud-init.disabled
for unit in systemd-networkd-wait-online.service ssh.service unattended-upgrades.service e2scrub_reap.service \
    apparmor.service apt-daily.timer apt-daily-upgrade.timer; do
    ln -s /dev/null "root/etc/systemd/system/$unit"
done
# Without KVM, generators make each `daemon-reload` slow, and the kernel's mitigations each system call.
mkdir -p root/etc/systemd/system-generators
for generator in root/usr/lib/systemd/system-generators/*; do
    [ "${generator##*/}" = systemd-fstab-generator ] || ln -s /dev/null "root/etc/systemd/system-generators/${generator##*/}"
done
sed -i "s/console=tty0/mitigations=off $3/" root/boot/grub/grub.cfg
# Only the general kernel has the drivers for USB. GRUB would prefer the one for clouds.
if ls root/boot/vmlinuz-*[0-9]-amd64 >/dev/null 2>&1; then sed -i 's/-cloud-amd64/-amd64/' root/boot/grub/grub.cfg; fi
umount root
