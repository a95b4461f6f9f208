# Guests of other hypervisors, and those that need Secure Boot and a TPM.
: || { . prelude.sh; . servers.sh; } # Never runs: see .shellcheckrc.

start_node
in_guest() { blixard vm exec --timeout 10m "$1" -- sh -euc "$2"; }

step "a Debian without virtio drivers is packed as an OVA with two disks"
ssh-keygen -q -t ed25519 -N '' -f key
qemu-img convert -O raw "$IMAGE" system.raw
mkdir root data
mount -o loop,offset=$((262144 * 512)) system.raw root
rm -r root/boot/*-cloud-amd64 root/usr/lib/modules/*-cloud-amd64
find root/usr/lib/modules -name '*virtio*' -type f -delete
sed -i 's/-cloud-amd64/-amd64/g' root/boot/grub/grub.cfg
release=$(ls root/usr/lib/modules)
mount --rbind /dev root/dev
mount -t proc proc root/proc
chroot root sh -euc "depmod $release && update-initramfs -u -k $release && ssh-keygen -A" >/dev/null
# Like many servers, it knows its card by the address, and its second disk by the file system.
printf '[Match]\nMACAddress=00:50:56:8a:1b:2c\n[Network]\nDHCP=yes\n' >root/etc/systemd/network/lan.network
echo 'LABEL=mail /srv ext4 defaults,x-systemd.device-timeout=10min 0 2' >>root/etc/fstab
mkdir -p root/root/.ssh
cp key.pub root/root/.ssh/authorized_keys
umount --recursive --lazy root
echo 'old mail' >data/inbox
mke2fs -q -t ext4 -L mail -d data data.raw 64M
qemu-img convert -O vmdk -o subformat=streamOptimized system.raw mail-1.vmdk
qemu-img convert -O vmdk -o subformat=streamOptimized data.raw mail-2.vmdk
rm system.raw data.raw
item() { echo "<Item><rasd:InstanceID>$1</rasd:InstanceID><rasd:ResourceType>$2</rasd:ResourceType>$3</Item>"; }
cat >mail.ovf <<END
<?xml version="1.0" encoding="UTF-8"?>
<Envelope xmlns="http://schemas.dmtf.org/ovf/envelope/1" xmlns:ovf="http://schemas.dmtf.org/ovf/envelope/1"
  xmlns:rasd="http://schemas.dmtf.org/wbem/wscim/1/cim-schema/2/CIM_ResourceAllocationSettingData">
<References><File ovf:id="f1" ovf:href="mail-1.vmdk"/><File ovf:id="f2" ovf:href="mail-2.vmdk"/></References>
<DiskSection><Disk ovf:diskId="d1" ovf:fileRef="f1"/><Disk ovf:diskId="d2" ovf:fileRef="f2"/></DiskSection>
<VirtualSystem ovf:id="vm"><Name>Mail</Name><VirtualHardwareSection>
$(item 1 3 '<rasd:VirtualQuantity>2</rasd:VirtualQuantity>')
$(item 2 4 '<rasd:AllocationUnits>byte * 2^20</rasd:AllocationUnits><rasd:VirtualQuantity>768</rasd:VirtualQuantity>')
$(item 3 6 '<rasd:ResourceSubType>VirtualSCSI</rasd:ResourceSubType>')
$(item 4 17 '<rasd:HostResource>ovf:/disk/d1</rasd:HostResource><rasd:Parent>3</rasd:Parent>')
$(item 5 17 '<rasd:HostResource>ovf:/disk/d2</rasd:HostResource><rasd:Parent>3</rasd:Parent>')
$(item 6 10 '<rasd:Address>00:50:56:8a:1b:2c</rasd:Address><rasd:ResourceSubType>VmxNet3</rasd:ResourceSubType>')
</VirtualHardwareSection></VirtualSystem></Envelope>
END
sha256sum --tag mail.ovf mail-?.vmdk | sed 's/ (\(.*\)) =/(\1)=/' >mail.mf
tar --format=ustar -cf mail.ova mail.ovf mail.mf mail-1.vmdk mail-2.vmdk

step "it boots after the import, finds both disks, and reaches the network"
blixard vm import mail.ova --start --publish 2222:22 --cd none
same "$(blixard image list -o name)" mail
on_mail() { ssh -q -i key -p 2222 -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o ConnectTimeout=30 root@127.0.0.1 "$1"; }
eventually on_mail true
same "$(on_mail 'cat /srv/inbox; nproc; lsblk -dno TRAN /dev/sda /dev/sdb' | xargs)" 'old mail 2 sata sata'
same "$(on_mail 'cat /sys/class/net/e*/device/uevent /proc/modules' | grep -o 'DRIVER=.*\|virtio[a-z_]*')" DRIVER=e1000e
same "$(on_mail 'apt-get -q update >&2 && apt-get -qy install hello >&2 && hello')" 'Hello, world!'

step "its CD is changed and ejected while it runs, also when the guest has locked the drive"
for word in first second; do
    { head -c 32768 /dev/zero && printf '\001CD001\001%s' $word; } >$word.iso
    truncate -s 1M $word.iso
done
# shellcheck disable=SC2018 # Only ASCII letters are wanted.
cd_has() { [ "$(on_mail 'dd if=/dev/sr0 bs=2048 skip=16 count=1 iflag=direct 2>/dev/null' | tr -dc a-z)" = "$1" ]; }
blixard vm cd insert mail first.iso
eventually cd_has first
on_mail 'python3 -c "import fcntl, os; fcntl.ioctl(os.open(\"/dev/sr0\", os.O_NONBLOCK), 0x5329, 1)"'
blixard vm cd insert mail second.iso
eventually cd_has second
same "$(exit_code blixard image delete second)" 6
blixard vm cd eject mail
eventually cd_has ''

step "it moves live with its SATA disks and its e1000e"
start_node --id 2 --bind 127.0.0.1:7002 --data-dir node-2 --peers 127.0.0.1:7001
blixard vm cd insert mail first
boot=$(on_mail 'echo new mail >/srv/inbox && sync && cat /proc/sys/kernel/random/boot_id')
blixard vm set mail --unpublish 2222
blixard vm set mail --publish 2222:22@1
blixard vm migrate mail --to 2
eventually cd_has first
same "$(on_mail 'echo 3 >/proc/sys/vm/drop_caches && cat /srv/inbox /proc/sys/kernel/random/boot_id' | xargs)" "new mail $boot"
blixard vm delete mail

step "the domain that virt-install describes is imported, and boots with Secure Boot and a TPM"
# virt-install needs a list of devices that Debian keeps in /var/lib, which is empty here.
mkdir images /var/lib/usbutils
touch /var/lib/usbutils/usb.ids
cp "$IMAGE" images/secure.qcow2
virt-install --connect test:///default --print-xml --name secure --osinfo linux2020 --memory 768 --import \
    --uuid 8f4e1c52-7a3b-4d09-9c61-2b5e0d7a4f13 --disk images/secure.qcow2,bus=virtio --tpm emulator,version=2.0 \
    --network user,model=virtio,mac=52:54:00:aa:bb:cc \
    --boot firmware=efi,firmware.feature0.name=enrolled-keys,firmware.feature0.enabled=yes >secure.xml
blixard cluster cordon 2
blixard vm import secure.xml --disks images --cloud-init --start
same "$(in_guest secure 'cat /sys/class/dmi/id/product_uuid /sys/class/net/e*/address' | xargs)" \
    '8f4e1c52-7a3b-4d09-9c61-2b5e0d7a4f13 52:54:00:aa:bb:cc'
# Like BitLocker, the guest seals its secret to the state of Secure Boot.
in_guest secure 'tpm2_createprimary -Q -G ecc -c parent && tpm2_createpolicy -Q --policy-pcr -l sha256:7 -L policy &&
    printf hidden | tpm2_create -Q -C parent -L policy -i - -c sealed && tpm2_evictcontrol -Q -c sealed 0x81000001 && sync'
has_secret() {
    same "$(in_guest secure 'dmesg | grep -o "Secure boot [a-z]*abled" | head -n 1; tpm2_unseal -c 0x81000001 -p pcr:sha256:7' | xargs)" \
        'Secure boot enabled hidden'
}
has_secret

step "it reports Secure Boot and reads its secret after a restore on another node, and after a live move"
mkdir backups
blixard backup target add local "$PWD/backups" --no-encryption
blixard backup create secure
blixard vm delete secure
blixard cluster uncordon 2
blixard cluster cordon 1
blixard backup restore secure
blixard vm start secure
blixard vm show secure | grep '^state .* on node 2'
has_secret
blixard cluster uncordon 1
blixard vm migrate secure --to 1
has_secret
