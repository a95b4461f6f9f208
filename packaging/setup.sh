#!/bin/sh
# Installs the files beside this script in /usr/local, and the tools that a node needs. It restarts a service that runs,
# and never enables it: a node that starts without a ticket creates a cluster of its own.
set -eu
umask 022

prefix=/usr/local
settings=/etc/blixard/blixard.toml
# A node that waits to join is never ready.
start_seconds_max=90

fail() {
    echo "blixard: $*" >&2
    exit 1
}

has() {
    command -v "$1" >/dev/null
}

# It removes nothing: QEMU's packages conflict with those of other platforms for VMs.
apt_install() {
    DEBIAN_FRONTEND=noninteractive apt-get --option=DPkg::Lock::Timeout=300 \
        install --yes --no-remove --no-install-recommends "$@"
}

install_tools() {
    if has ip && has nft && has qemu-img && { has "qemu-system-$(uname -m)" || [ -x /usr/libexec/qemu-kvm ]; }; then
        return
    fi
    qemu=qemu-system-x86 firmware=ovmf edk2=edk2-ovmf
    [ "$(uname -m)" != aarch64 ] || qemu=qemu-system-arm firmware=qemu-efi-aarch64 edk2=edk2-aarch64
    if has apt-get; then
        apt-get update || true
        # Older distributions lack some of these, and most guests need none.
        for package in bzip2 ca-certificates "$firmware" swtpm xz-utils zstd; do
            apt_install "$package" || true
        done
        apt_install iproute2 nftables "$qemu" qemu-utils
    elif has dnf; then
        dnf install --assumeyes iproute nftables qemu-kvm-core qemu-img "$edk2" swtpm bzip2 xz zstd
    else
        echo "blixard: install QEMU, qemu-img, iproute2 and nftables with your package manager" >&2
    fi
}

cd "$(dirname "$0")"
[ "$(id -u)" -eq 0 ] || fail "run this as root"
[ ! -e /usr/lib/systemd/system/blixard.service ] || fail "this host has the package of Blixard: install a package"
chmod +x blixard
./blixard --version ||
    fail "the program does not run on this host: build it on a system with an older C library, or use a release"

install_tools

mkdir -p "$prefix/bin" "$prefix/lib/systemd/system" "$prefix/share/blixard/apparmor" "${settings%/*}"
# Running processes keep the old file, and a power cut leaves no half of the new one.
install -m 755 blixard "$prefix/bin/blixard.new"
sync "$prefix/bin/blixard.new"
mv "$prefix/bin/blixard.new" "$prefix/bin/blixard"
sed "s|^ExecStart=/usr/|ExecStart=$prefix/|" blixard.service >"$prefix/lib/systemd/system/blixard.service"
# The file may get a ticket, which is a secret.
[ -e "$settings" ] || install -m 600 blixard.toml "$settings"
install -m 644 apparmor/blixard apparmor/swtpm "$prefix/share/blixard/apparmor"
install -m 644 passthrough.conf "$prefix/share/blixard"
sh apparmor/configure.sh "$prefix"

if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
    timeout "$start_seconds_max" systemctl try-restart blixard ||
        echo "blixard: the node is not ready; \`systemctl status blixard\` shows why" >&2
fi
