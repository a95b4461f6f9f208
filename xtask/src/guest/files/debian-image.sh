# Builds a cloud image of Debian as Debian's cloud team does: the same partitions, boot loader and first-boot services.
# Arguments: the release, an empty folder, and any further packages. The folder gets disk.qcow2, and in mirror/ a small
# package archive.
# SOURCES has the lines of a sources.list for the release. Runs as root, in a mount namespace of its own.
release=$1
cd "$2"
shift 2

# Those of the `genericcloud` image, without manuals and tools for people. AppArmor is left out because its profiles take
# a minute to load without KVM.
packages=linux-image-cloud-amd64,initramfs-tools,zstd,grub-cloud-amd64,init,udev,dbus,libpam-systemd,polkitd,sudo
packages=$packages,cloud-init,cloud-guest-utils,cloud-initramfs-growroot,e2fsprogs,dosfstools,openssh-server
packages=$packages,netplan.io,systemd-resolved,libnss-resolve,libnss-myhostname,systemd-timesyncd,iproute2,netbase
packages=$packages,ca-certificates,apt-utils,unattended-upgrades
for further in "$@"; do packages=$packages,$further; done
# The archive has these packages, and those of their dependencies that the image lacks.
offered='qemu-guest-agent hello'

mkdir -p mirror/pool mirror/dists/"$release"/main/binary-amd64
mmdebstrap --variant=minbase --format=directory --include="$packages" \
    --customize-hook='mkdir -p offered/partial' \
    --customize-hook="APT_CONFIG=\$MMDEBSTRAP_APT_CONFIG apt-get --yes --download-only \
        -o Dir::Cache::Archives=$PWD/offered install $offered" \
    "$release" system "$SOURCES"

mv offered/*.deb mirror/pool
(
    cd mirror
    list=main/binary-amd64/Packages
    for package in pool/*.deb; do
        # apt writes the colon of an epoch as %3a, which a web server would decode.
        plain=$(echo "$package" | sed 's/_[0-9]*%3a/_/')
        [ "$plain" = "$package" ] || mv "$package" "$plain"
        dpkg-deb --field "$plain"
        printf 'Filename: %s\nSize: %s\nSHA256: %s\n\n' "$plain" "$(wc -c <"$plain")" "$(sha256sum "$plain" | cut -c -64)"
    done >"dists/$release/$list"
    cd "dists/$release"
    printf 'Codename: %s\nDate: %s\nArchitectures: amd64\nComponents: main\nSHA256:\n %s %s %s\n' \
        "$release" "$(date -Ru)" "$(sha256sum $list | cut -c -64)" "$(wc -c <$list)" $list >Release
)

# The root file system is partition 1, but lies at the end so that it can grow.
root_id=$(cat /proc/sys/kernel/random/uuid)
efi_id=$(cat /proc/sys/kernel/random/uuid)
efi_start=8192
efi_sectors=253952
truncate --size 3G disk.raw
sfdisk --quiet disk.raw <<END
label: gpt
disk.raw14 : start=2048, size=6144, type="BIOS boot"
disk.raw15 : start=$efi_start, size=$efi_sectors, type="EFI System", uuid=$efi_id
disk.raw1 : start=262144, type="Linux root (x86-64)", uuid=$root_id
END

cd system
# The longer wait for the EFI partition is not in Debian's recipe. Without KVM, a busy host needs more than 90 s.
cat >etc/fstab <<END
PARTUUID=$root_id / ext4 rw,discard,errors=remount-ro,x-systemd.growfs 0 1
PARTUUID=$efi_id /boot/efi vfat defaults,x-systemd.device-timeout=10min 0 0
END
mkdir -p etc/default/grub.d
printf 'GRUB_DISABLE_LINUX_UUID=true\nGRUB_DISABLE_LINUX_PARTUUID=false\n' >etc/default/grub.d/10_cloud.cfg
# The small archive has no signature, and the tests answer for this name.
rm -f etc/apt/sources.list etc/apt/sources.list.d/*
echo "deb [trusted=yes] http://archive.test/debian $release main" >etc/apt/sources.list
rm -f etc/ssh/ssh_host_* var/lib/dbus/machine-id
: >etc/machine-id
: >etc/hostname
ln -sf ../run/systemd/resolve/stub-resolv.conf etc/resolv.conf
chroot . systemctl enable systemd-networkd
mkdir -p boot/efi
cd ..

# GRUB's programs need block devices. They get a /dev of their own, with the names that udev would give.
loop=$(losetup --find --show --partscan disk.raw)
trap 'umount --recursive --lazy mounted 2>/dev/null || true; losetup --detach "$loop"' EXIT
partx --update "$loop"
mkdir devices mounted
mount -t tmpfs tmpfs devices
cp -a /dev/null /dev/zero /dev/urandom devices
for name in "${loop#/dev/}" "${loop#/dev/}p1"; do
    IFS=: read -r major minor <"/sys/class/block/$name/dev"
    mknod "devices/$name" b "$major" "$minor"
done
mkdir -p devices/disk/by-partuuid
ln -s "../../$name" "devices/disk/by-partuuid/$root_id"
mount --bind devices /dev
mke2fs -q -t ext4 -E lazy_itable_init=0 -d system "/dev/$name"
mount "/dev/$name" mounted
mount --bind devices mounted/dev
mount -t proc proc mounted/proc
mount -t sysfs -o ro sysfs mounted/sys

chroot mounted grub-install --target=i386-pc "$loop"
mformat -C -i efi.raw -T $efi_sectors ::
# The files of the EFI partition are collected in a folder, because the host may be unable to mount FAT. The GRUB of
# Debian 12 refuses that, so this release boots only by BIOS.
if [ "$release" != bookworm ]; then
    chroot mounted grub-install --target=x86_64-efi --efi-directory=/boot/efi --force \
        --no-nvram --uefi-secure-boot --force-extra-removable
    mcopy -s -i efi.raw mounted/boot/efi/EFI ::
    rm -r mounted/boot/efi/EFI
fi
chroot mounted update-grub
touch mounted/etc/grub.d/enable_cloud
# The graphical terminal came with Debian 13.
[ "$release" = bookworm ] || grep -q 'terminal_output gfxterm serial' mounted/boot/grub/grub.cfg
grep -q "root=PARTUUID=$root_id" mounted/boot/grub/grub.cfg

umount --recursive mounted
umount /dev devices
dd if=efi.raw of=disk.raw bs=512 seek=$efi_start conv=notrunc,sparse status=none

qemu-img convert -f raw -O qcow2 disk.raw disk.qcow2
rm -r system offered devices mounted efi.raw disk.raw
