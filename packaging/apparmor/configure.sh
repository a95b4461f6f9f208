# Gives the router its namespaces, and swtpm its folders, on a host with AppArmor. The argument is the folder of the
# installation, such as /usr. The profile is no conffile of the package, because AppArmor before 4.0 cannot read it.
# shellcheck shell=sh
set -eu

prefix=$1
root=${DPKG_ROOT:-}
profiles=$root/etc/apparmor.d
[ -d "$profiles/abstractions" ] || exit 0

if [ -e "$profiles/abi/4.0" ]; then
    if [ ! -e "$profiles/blixard" ] || grep -q '^# From the package blixard' "$profiles/blixard"; then
        sed "s|/usr/bin/blixard|$prefix/bin/blixard|" "$root$prefix/share/blixard/apparmor/blixard" >"$profiles/blixard"
    fi
fi

# The package swtpm keeps this file, also if it comes later.
additions=$profiles/local/usr.bin.swtpm
line="include if exists \"$prefix/share/blixard/apparmor/swtpm\""
mkdir -p "$profiles/local"
grep -qsxF "$line" "$additions" || printf '\n%s\n' "$line" >>"$additions"

if [ -z "$root" ] && aa-enabled --quiet 2>/dev/null; then
    for profile in "$profiles/blixard" "$profiles/usr.bin.swtpm"; do
        [ ! -e "$profile" ] || apparmor_parser --replace --skip-read-cache --write-cache "$profile" ||
            echo "blixard: $profile was not loaded; \`blixard doctor\` shows what this host lacks" >&2
    done
fi
