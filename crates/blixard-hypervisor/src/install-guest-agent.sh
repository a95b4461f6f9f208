#!/bin/sh
# Installs and starts QEMU's guest agent, through which Blixard shows addresses and the progress of cloud-init.
# A guest without a network or a package manager works without it, so this script never fails.
if ! PATH="$PATH:/usr/sbin" command -v qemu-ga >/dev/null; then
    timeout 120 sh -c '
        if command -v apt-get; then apt-get -q update && DEBIAN_FRONTEND=noninteractive apt-get -qy install "$0"
        elif command -v dnf; then dnf -qy install "$0"
        elif command -v zypper; then zypper -qn install "$0"
        elif command -v apk; then apk add -q "$0" && rc-update add "$0"
        elif command -v pacman; then pacman -Sy --noconfirm "$0"
        fi' qemu-guest-agent </dev/null
fi
systemctl --no-block start qemu-guest-agent 2>/dev/null || rc-service qemu-guest-agent start 2>/dev/null
exit 0
