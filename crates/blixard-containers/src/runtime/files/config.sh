# Prints the documents for crun. Init has read the settings of the image and of the VM, whose lists are JSON items that
# each begin with a comma.

# Prints a process that has these arguments, and the user, variables and folder of the workload.
process() {
    # Those that Docker gives a container. Another user than root has one only through the attributes of a program.
    allowed='"CAP_AUDIT_WRITE", "CAP_CHOWN", "CAP_DAC_OVERRIDE", "CAP_FOWNER", "CAP_FSETID", "CAP_KILL", "CAP_MKNOD",
        "CAP_NET_BIND_SERVICE", "CAP_NET_RAW", "CAP_SETFCAP", "CAP_SETGID", "CAP_SETPCAP", "CAP_SETUID", "CAP_SYS_CHROOT"'
    held=
    [ "$uid" != 0 ] || held=$allowed
    # Of several values for a variable, the last one counts.
    printf '{"args": [%s], "env": ["HOSTNAME=%s", %s%s%s], "cwd": %s,' "${1#,}" "$name" "$home" "$env" "$added_env" "$folder"
    printf '"user": {"uid": %s, "gid": %s, "additionalGids": [%s]},' "$uid" "$gid" "${groups#,}"
    printf '"capabilities": {"bounding": [%s], "effective": [%s], "permitted": [%s]},' "$allowed" "$held" "$held"
    printf '"rlimits": [{"type": "RLIMIT_NOFILE", "hard": 1048576, "soft": 1048576}]}'
}

# Print a further mount: a new file system with its options, or a file of the VM with its access.
new() { printf ',{"type": "%s", "source": "%s", "destination": "%s", "options": ["nosuid", %s]}' "$1" "$1" "$2" "$3"; }
shared() { printf ',{"type": "bind", "source": "%s", "destination": "%s", "options": ["bind", "%s"]}' "$1" "$2" "$3"; }

# The VM is the boundary, so the workload shares its network and its name.
config() {
    printf '{"ociVersion": "1.0.2", "root": {"path": "/workload"}, "process": '
    process "$entrypoint$command"
    printf ', "linux": {"namespaces": [{"type": "pid"}, {"type": "mount"}]}, "mounts": ['
    printf '{"type": "proc", "source": "proc", "destination": "/proc", "options": ["nosuid", "nodev", "noexec"]}'
    new sysfs /sys '"nodev", "noexec", "ro"'
    new tmpfs /dev '"mode=755"'
    new tmpfs /dev/shm '"nodev", "mode=1777"'
    new mqueue /dev/mqueue '"nodev", "noexec"'
    # The terminal of a login comes from the runtime's ssh server.
    shared /dev/pts /dev/pts rw
    shared /run/hostname /etc/hostname rw
    shared /run/hosts /etc/hosts rw
    shared /run/resolv.conf /etc/resolv.conf rw
    shared /usr /.blixard ro
    printf '%s]}' "$added_mounts"
}

# Takes the user that the VM has chosen. As under Docker, the image's list of users gives its group and home.
choose_user() {
    uid=$chosen_uid gid=0 groups= home='"HOME=/"'
    account=$(grep -sEm 1 "^[^:]*:[^:]*:$uid:[0-9]+:[^:]*:[[:alnum:]/._ -]*:" /workload/etc/passwd)
    if [ -n "$account" ]; then
        gid=$(echo "$account" | cut -d: -f4)
        home="\"HOME=$(echo "$account" | cut -d: -f6)\""
    fi
    gid=${chosen_gid:-$gid}
}
