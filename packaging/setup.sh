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

# Another apt-get may hold the lock of the lists, as on a host's first boot, and apt does not wait for that lock.
update_lists() {
    deadline=$(($(date +%s) + 300))
    until errors=$(env LC_ALL=C apt-get --quiet update 2>&1); do
        case $errors in
        *"Could not get lock"*)
            [ "$(date +%s)" -lt "$deadline" ] || fail "another program has held the lock of apt for 5 minutes: $errors"
            sleep 2
            ;;
        # A server that fails may be one that Blixard does not need.
        *) echo "$errors" >&2 && return ;;
        esac
    done
}

install_tools() {
    if has ip && has nft && has qemu-img && { has "qemu-system-$(uname -m)" || [ -x /usr/libexec/qemu-kvm ]; }; then
        return
    fi
    qemu=qemu-system-x86 firmware=ovmf edk2=edk2-ovmf
    [ "$(uname -m)" != aarch64 ] || qemu=qemu-system-arm firmware=qemu-efi-aarch64 edk2=edk2-aarch64
    if has apt-get; then
        update_lists
        # Older distributions lack some of these, and most guests need none.
        for package in bzip2 ca-certificates "$firmware" swtpm xz-utils zstd; do
            apt_install "$package" || true
        done
        apt_install iproute2 nftables "$qemu" qemu-utils
    elif has dnf; then
        dnf install --assumeyes iproute nftables qemu-kvm-core qemu-img "$edk2" swtpm bzip2 xz zstd
        # These devices of QEMU are modules. The RHEL family and Fedora give their packages different names.
        modules=usb-host
        [ "$(uname -m)" != aarch64 ] || modules="$modules display-virtio-gpu-pci"
        for module in $modules; do
            dnf install --assumeyes "qemu-kvm-device-$module" || dnf install --assumeyes "qemu-device-$module" || true
        done
    else
        echo "blixard: install QEMU, qemu-img, iproute2 and nftables with your package manager" >&2
    fi
}

cd "$(dirname "$0")"
[ "$(id -u)" -eq 0 ] || fail "run this as root"
[ ! -e /usr/lib/systemd/system/blixard.service ] || fail "this host has the package of Blixard: install a package"

# The folder of this script may be mounted noexec, so the program is tried at its place.
mkdir -p "$prefix/bin"
trap 'rm -f "$prefix/bin/blixard.new"' EXIT
install -m 755 blixard "$prefix/bin/blixard.new"
"$prefix/bin/blixard.new" --version || case $? in
126) fail "programs in $prefix/bin cannot run: mount it without noexec, or use a release for this architecture" ;;
*) fail "the program does not run on this host: build it on a system with an older C library, or use a release" ;;
esac

install_tools

mkdir -p "$prefix/lib/systemd/system" "$prefix/share/blixard/apparmor" "${settings%/*}"
# Running processes keep the old file, and a power cut leaves no half of the new one.
sync "$prefix/bin/blixard.new"
mv "$prefix/bin/blixard.new" "$prefix/bin/blixard"
# sudo of the RHEL family does not search /usr/local.
if grep -s '^Defaults.*secure_path' /etc/sudoers | grep -qv "$prefix/bin" && [ ! -e /usr/bin/blixard ]; then
    ln -s "$prefix/bin/blixard" /usr/bin/blixard
fi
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
