#!/bin/sh
# Prepares the guest, runs the workload, and powers the guest off when that has ended.
#
# The init of the image runs until it reads the seed disk. A host of release 0.5.0 or later then replaces all scripts by
# its own, creates /run/init-of-host, and starts this script again.
export PATH=/usr/sbin:/usr/bin
. /usr/libexec/config
. /usr/libexec/network
. /usr/libexec/volumes
. /usr/libexec/shares
. /usr/libexec/health

# Powers off. The node reads a failure from the last line.
finish() {
    kill -KILL -1
    # A sync of all file systems could wait for ever for the server of a share.
    for disk in /run/volumes/* /; do
        [ ! -d "$disk" ] || { sync -f "$disk"; mount -o remount,ro "$disk" 2>/dev/null; }
    done
    # No workload resets its colours in this way, so a client knows at once that the line end is not the workload's.
    printf '\033[0;0;0m\nblixard-init: %s\n' "${1:+failed: }${1:-the workload has ended}"
    # This waits until the serial port has sent everything.
    stty onlcr
    exec poweroff -n -f
}

# Fails unless the image has a file that the runtime of release 0.4.0 lacks. $2 names the setting that needs the file.
require() {
    [ -e "$1" ] || finish "$2 needs a newer runtime: update the VM with vm set --image REFERENCE --new-runtime"
}
require_modules() { require "/lib/modules/$(uname -r)/modules.dep" "$1"; }

mount_system() {
    mount -t sysfs sysfs /sys &&
        mount -t cgroup2 cgroup2 /sys/fs/cgroup &&
        mount -t tmpfs -o mode=755 tmpfs /run &&
        mkdir /dev/pts /run/seed /run/sshd &&
        mount -t devpts -o gid=5,mode=620,ptmxmode=666 devpts /dev/pts
}

# Lets the file system fill a disk that has grown since the last boot. After a failure, it keeps its size.
grow_root() {
    read -r sectors </sys/block/vda/size
    [ "$sectors" != "$(cat /etc/disk-sectors 2>/dev/null)" ] || return 0
    resize2fs /dev/vda >/run/resize.log 2>&1 && echo "$sectors" >/etc/disk-sectors || cat /run/resize.log
}

# Takes the VM's name, its settings and the keys for logins from the seed disk.
read_seed() {
    name=$(sed -n 's/^local-hostname: "\([a-z0-9.-]*\)"$/\1/p' /run/seed/meta-data)
    {
        grep -Eo '(ssh|ecdsa|sk)-[a-z0-9@.-]+ [A-Za-z0-9+/=]+' /run/seed/meta-data
        cat /run/seed/authority 2>/dev/null
    } >/root/.ssh/authorized_keys
    [ ! -f /run/seed/workload ] || . /run/seed/workload
    umount /run/seed
}

# Sets the defaults that workloads expect of the kernel, and then the sysctls of the VM.
prepare_kernel() {
    # As under Docker, each user may listen on any port, and ping.
    echo 0 >/proc/sys/net/ipv4/ip_unprivileged_port_start
    echo '0 2147483647' >/proc/sys/net/ipv4/ping_group_range
    # Elasticsearch does not start with less than a quarter of this.
    echo 1048576 >/proc/sys/vm/max_map_count
    # The host gets back the space of deleted files.
    mount -o remount,discard /

    if [ -n "$is_privileged" ]; then
        require_modules --privileged
        modprobe tun || finish "cannot load the driver tun"
        chmod 666 /dev/net/tun /dev/fuse
    fi
    while read -r key value; do
        [ -z "$key" ] || sysctl -qw "$key=$value" || finish "cannot set the sysctl $key"
    done <<END
$sysctls
END
}

# Writes the files from which the workload and the logins start.
configure() {
    [ -z "$chosen_uid" ] || choose_user
    [ -z "$has_init" ] || require /usr/bin/tini-static --init
    choose_check
    config >/run/config.json
    printf 'set -- %s %s /usr/libexec/in-workload %s "$@"\n' "$login_env" "$added_login_env" "$login_folder" >/run/login
    echo "$stop_signal" >/run/stop-signal
    [ -n "$files" ] || return 0

    mkdir /run/files
    printf %s "$files" | while read -r number content; do
        echo "$content" | base64 -d >"/run/files/$number"
    done
}

# Starts the ssh server, the health check and the guest agent. They wait for the workload, so that they do not delay it.
start_services() {
    while [ ! -s /run/workload.pid ]; do sleep 0.2; done
    if [ -n "$check" ]; then
        process "$check" >/run/check.json
        report starting
        watch_health &
    fi
    ssh-keygen -q -t ed25519 -N '' -f /run/host-key && /usr/sbin/sshd -E /run/sshd.log
    for port in /sys/class/virtio-ports/*; do
        exec qemu-ga --path "/dev/${port##*/}" --statedir /run --pidfile /run/agent.pid 2>/run/agent.log
    done
}

run_workload() {
    echo 'blixard-init: starting the workload'
    # A user without root can open /dev/stdout again only if that is a pipe with these permissions.
    mkfifo -m 666 /run/output
    cat /run/output &
    output=$!
    crun --cgroup-manager=disabled --log /run/crun.log run --no-new-keyring --bundle /run \
        --pid-file /run/workload.pid workload </dev/null >/run/output 2>&1
    code=$?
    wait $output

    # A program that did not start gets the codes of a shell.
    if [ ! -s /run/workload.pid ]; then
        code=126
        ! grep -qs 'No such file' /run/crun.log || code=127
    fi
}

# The kernel's errors explain why it has killed a workload.
dmesg -n 4
if [ ! -e /run/init-of-host ]; then
    mount_system || finish "cannot mount the file systems of the kernel"
    acpid -l /run/acpid.log -p /run/acpid.pid || finish "cannot listen for the power button"
    grow_root
    mount -t vfat -o ro /dev/vdb /run/seed || finish "cannot read the seed disk"
fi
. /etc/workload
read_seed
[ -n "$entrypoint$command" ] || finish "the image names no command: give the VM one after --"
[ -z "$volumes" ] || problem=$(mount_volumes) || finish "$problem"
prepare_kernel
start_network
mount_shares
configure
start_services &
run_workload

if [ "$code" != 0 ] && [ -e /run/killed ]; then
    finish "the workload did not stop in time"
fi
if [ "$code" = 0 ] || [ -e /run/stopping ]; then
    finish
fi
finish "the workload exited with code $code"
