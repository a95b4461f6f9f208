#!/bin/sh
# Installs QEMU's guest agent, through which Blixard shows addresses and the progress of cloud-init. cloud-init runs
# this at each boot. A guest without a network or a package manager works without the agent, so this never fails.
#
# The user may install packages at the same time. So the download has its own package lists and takes no lock, and the
# installation waits for locks. Only the download has a time limit: a package manager that is killed leaves damage.
package=qemu-guest-agent
work=/var/cache/blixard-guest-agent
# Exists while packages are being installed, and so after a power cut at that time.
unfinished=/var/lib/blixard-guest-agent.unfinished
apt_config=/etc/apt/apt.conf.d/00blixard-guest-agent
PATH=$PATH:/usr/sbin:/sbin

has() { command -v "$1" >/dev/null; }

start_agent() {
    systemctl --no-block start $package 2>/dev/null || rc-service $package start 2>/dev/null
}

# Runs a download. A shutdown of the guest ends it at once.
download() {
    timeout 600 "$@" &
    wait $!
}

with_apt() {
    # Makes the user's apt-get wait for this installation, and the other way round.
    echo 'DPkg::Lock::Timeout "600";' >$apt_config
    mkdir -p $work/lists/partial $work/archives/partial
    set -- -qy --no-install-recommends -o Dir::State::Lists=$work/lists -o Dir::Cache=$work -o Acquire::Languages=none
    export DEBIAN_FRONTEND=noninteractive
    [ ! -e $unfinished ] || dpkg --configure -a
    download apt-get "$@" -o Debug::NoLocking=1 update &&
        download apt-get "$@" -o Debug::NoLocking=1 --download-only install $package &&
        touch $unfinished && sync &&
        apt-get "$@" -o DPkg::Lock::Timeout=-1 --no-download --no-remove install $package
}

with_pacman() {
    # A database of its own keeps the system's unchanged, which would otherwise be newer than its packages.
    mkdir $work/db $work/packages && ln -s /var/lib/pacman/local $work/db &&
        download pacman -Syw --noconfirm --dbpath $work/db --cachedir $work/packages $package || return
    while [ -e /var/lib/pacman/db.lck ]; do download sleep 5 || return; done
    pacman -U --needed --noconfirm $work/packages/*.zst
}

install_agent() {
    if has apt-get; then
        with_apt
    elif has dnf; then
        set -- -qy --setopt=cachedir=$work
        download dnf "$@" --downloadonly install $package && dnf "$@" --cacheonly install $package
    elif has zypper; then
        export ZYPP_LOCK_TIMEOUT=-1
        download zypper -qn install --download-only $package && zypper -qn --no-refresh install $package
    elif has apk; then
        download apk --wait 600 -q update && apk --wait 86400 -q add $package && rc-update add $package
    elif has pacman; then
        with_pacman
    fi
}

if [ "$1" = install ]; then
    # The shell runs a trap only after the command in the foreground has ended.
    trap 'rm -rf $work $apt_config' EXIT
    trap 'exit 0' TERM
    rm -rf $work && mkdir -p $work
    install_agent && rm -f $unfinished && start_agent
elif has qemu-ga && [ ! -e $unfinished ]; then
    rm -rf $work $apt_config
    start_agent
elif [ -d /run/systemd/system ]; then
    # A unit of its own does not delay the user's commands in cloud-init. At a shutdown only this shell gets a signal,
    # and systemd waits for the package manager.
    systemd-run --quiet --no-block --unit=blixard-guest-agent --property=KillMode=mixed --property=TimeoutStopSec=300 \
        --property=After=network.target sh "$0" install
else
    setsid sh "$0" install </dev/null >/var/log/blixard-guest-agent.log 2>&1 &
fi
exit 0
