<!-- A comment comes first in the files of /etc/libvirt. -->
<domain type='kvm'>
  <name>web_01</name>
  <uuid>8f4e1c52-7a3b-4d09-9c61-2b5e0d7a4f13</uuid>
  <memory>2097152</memory>
  <vcpu placement='static' current='3'>8</vcpu>
  <os>
    <type arch='x86_64' machine='pc-q35-7.2'>hvm</type>
    <loader readonly='yes' secure='yes' type='pflash'>/usr/share/OVMF/OVMF_CODE_4M.ms.fd</loader>
    <nvram template='/usr/share/OVMF/OVMF_VARS_4M.ms.fd'>/var/lib/libvirt/qemu/nvram/web_VARS.fd</nvram>
  </os>
  <clock offset='utc'/>
  <devices>
    <disk type='block' device='disk'><driver name='qemu' type='raw'/><source dev='/dev/vg/web-data'/><target dev='vda' bus='virtio'/></disk>
    <disk type='file'><driver type='qcow2'/><source file='/var/lib/libvirt/images/web.qcow2'/><target dev='sda' bus='scsi'/><boot order='1'/></disk>
    <disk type='file' device='cdrom'><target dev='sdb' bus='sata'/></disk>
    <controller type='scsi' model='virtio-scsi'/>
    <interface type='bridge'><mac address='52:54:00:aa:bb:cc'/><model type='virtio-transitional'/></interface>
    <hostdev mode='subsystem' type='pci'>
      <source><address domain='0x0000' bus='0x0a' slot='0x00' function='0x1'/></source>
    </hostdev>
  </devices>
</domain>
