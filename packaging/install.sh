#!/bin/sh
# Verifies and installs one release of Blixard. It starts no node.
#
#   sh install.sh                  install the package that fits this host, or else the tarball
#   sh install.sh --download DIR   only verify the whole release, and keep it for `blixard host add --release DIR`
#   sh install.sh --print-file     only print the name of the file that fits this host
#
# The files come from BLIXARD_RELEASES, a URL or a folder; else from the folder of this script, if it has them; else
# from the address below.

# A script that is cut off lacks the last brace, and so does nothing.
{
    set -eu

    version='@VERSION@'
    address='@ADDRESS@'
    key='@KEY@'

    fail() {
        echo "blixard: $*" >&2
        exit 1
    }

    has() {
        command -v "$1" >/dev/null
    }

    as_root() {
        if [ "$(id -u)" -eq 0 ]; then
            "$@"
        elif has sudo; then
            sudo "$@"
        else
            fail "run this as root"
        fi
    }

    # Prints the name of the file for this host. An installation keeps its kind.
    file_for_this_host() {
        system=$(uname -sm)
        case $system in
        "Linux x86_64") debian=amd64 ;;
        "Linux aarch64") debian=arm64 ;;
        *) fail "this release has no program for $system" ;;
        esac
        machine=${system#Linux }
        # Raspberry Pi OS also has an edition with programs of 32 bits on a kernel of 64.
        [ "$(getconf LONG_BIT 2>/dev/null)" != 32 ] || fail "this system has programs of 32 bits: install its edition for 64"
        if [ -e /usr/local/lib/systemd/system/blixard.service ]; then
            echo "blixard-$version-$machine.tar.gz"
        elif has apt-get; then
            echo "blixard_${version}_$debian.deb"
        elif has dnf; then
            echo "blixard-$version-1.$machine.rpm"
        else
            echo "blixard-$version-$machine.tar.gz"
        fi
    }

    choose_source() {
        if [ -n "${BLIXARD_RELEASES:-}" ]; then
            source=${BLIXARD_RELEASES%/}
        elif [ -f "$0" ] && [ -f "$(dirname "$0")/SHA256SUMS.sig" ]; then
            source=$(dirname "$0")
        elif [ -n "$address" ]; then
            source=${address%/}
        else
            fail "this release is not published: set BLIXARD_RELEASES to the URL or folder of its files"
        fi
    }

    fetch() {
        case $source in
        http://* | https://*)
            if has curl; then
                curl --fail --silent --show-error --location --retry 3 --connect-timeout 20 \
                    --speed-limit 1000 --speed-time 60 --output "$work/$1" "$source/$1"
            elif has wget; then
                wget -q -T 60 -O "$work/$1" "$source/$1"
            else
                fail "install curl or wget"
            fi
            ;;
        *) cp -- "$source/$1" "$work/$1" ;;
        esac || fail "could not get $source/$1"
    }

    fetch_checksums() {
        has ssh-keygen || fail "install OpenSSH's client: its ssh-keygen verifies the release"
        fetch SHA256SUMS
        fetch SHA256SUMS.sig
        echo "release $key" >"$work/signers"
        ssh-keygen -Y verify -f "$work/signers" -I release -n blixard-release -s "$work/SHA256SUMS.sig" \
            <"$work/SHA256SUMS" >/dev/null || fail "the checksums in $source do not have the release's signature"
        # The same key has signed older releases.
        grep -qF -e "  blixard-$version-" -e "  blixard_${version}_" "$work/SHA256SUMS" ||
            fail "$source has another release than $version"
    }

    fetch_verified() {
        fetch "$1"
        # macOS has only shasum, which prints the same.
        (cd "$work" && { sha256sum "$1" 2>/dev/null || shasum -a 256 "$1"; } | grep -qxFf - SHA256SUMS) ||
            fail "$source/$1 does not match its signed checksum; nothing was installed"
    }

    download() {
        while read -r _ name; do
            fetch_verified "$name"
        done <"$work/SHA256SUMS"
        rm "$work/signers"
        mkdir -p -- "$1"
        cp -- "$work"/* "$1"
        echo "blixard: $1 has the verified release $version"
    }

    # Another apt-get may hold the lock of the lists, as on a host's first boot, and apt does not wait for that lock.
    update_lists() {
        deadline=$(($(date +%s) + 300))
        until errors=$(as_root env LC_ALL=C apt-get --quiet update 2>&1); do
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

    install_file() {
        case $1 in
        *.deb)
            # A new host has no lists of packages yet.
            update_lists
            # The admin's settings and other packages stay. A second installation of this version repairs the first one.
            as_root env DEBIAN_FRONTEND=noninteractive apt-get --option=DPkg::Lock::Timeout=300 \
                --option=Dpkg::Options::=--force-confold install --yes --no-remove --reinstall "$work/$1"
            ;;
        *.rpm)
            action=install
            ! rpm --quiet --query "blixard-$version" || action=reinstall
            as_root dnf "$action" --assumeyes "$work/$1"
            ;;
        *)
            tar -xzf "$work/$1" -C "$work"
            as_root sh "$work/blixard-$version/setup.sh"
            ;;
        esac
        echo "blixard: $version is installed; \`blixard host init USER@HOST\` creates a cluster"
    }

    case "$#:${1:-}" in
    0: | 2:--download) ;;
    1:--print-file) file_for_this_host && exit ;;
    *) fail "usage: sh install.sh [--download DIR | --print-file]" ;;
    esac

    choose_source
    work=$(mktemp -d "${TMPDIR:-/var/tmp}/blixard-XXXXXXXX")
    trap 'rm -rf "$work"' EXIT
    trap 'exit 1' INT TERM
    fetch_checksums
    if [ $# -eq 2 ]; then
        download "$2"
    else
        file=$(file_for_this_host)
        fetch_verified "$file"
        install_file "$file"
    fi
}
