# `cargo xtask dist` defines blixard_version, and tree: the folder with the files as they lie on the host.
Name: blixard
Version: %{blixard_version}
Release: 1
Summary: Virtual machines on a cluster of Linux hosts anywhere
License: MIT OR Apache-2.0
Requires: iproute, nftables, qemu-img, qemu-kvm-core
# QEMU has these devices as modules. The RHEL family and Fedora give their packages different names.
Requires: (qemu-kvm-device-usb-host or qemu-device-usb-host)
Recommends: bzip2, ca-certificates, openssh-clients, swtpm, xz, zstd
%ifarch aarch64
Requires: (qemu-kvm-device-display-virtio-gpu-pci or qemu-device-display-virtio-gpu-pci)
Recommends: edk2-aarch64
%else
Recommends: edk2-ovmf
%endif

# The files are stripped and compressed already.
%global debug_package %{nil}
%global __os_install_post %{nil}
%global _build_id_links none

%description
Blixard makes one cluster for virtual machines out of Linux hosts anywhere.
It is one program on each host, and needs no VPN and no shared storage.

%install
mkdir -p %{buildroot}
cp -a %{tree}/usr %{tree}/etc %{buildroot}
mv %{buildroot}/usr/share/zsh/vendor-completions %{buildroot}/usr/share/zsh/site-functions
rm -r %{buildroot}/usr/share/blixard/apparmor

%post
# The package never enables the service: a node that starts without a ticket creates a cluster of its own.
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || true
    timeout 90 systemctl try-restart blixard || echo "blixard: the node is not ready; systemctl status blixard shows why" >&2
fi

%preun
# During an upgrade, one version remains.
if [ "$1" -eq 0 ] && [ -d /run/systemd/system ]; then
    systemctl disable --now blixard || true
fi

%files
/usr/bin/blixard
/usr/lib/systemd/system/blixard.service
%dir /etc/blixard
%config(noreplace) /etc/blixard/blixard.toml
/usr/share/bash-completion/completions/blixard
/usr/share/blixard
/usr/share/fish/vendor_completions.d/blixard.fish
/usr/share/zsh/site-functions/_blixard
/usr/share/doc/blixard
/usr/share/man/man1/*
