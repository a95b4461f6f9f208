# Prints the documents for crun. Init has read the settings of the image and of the VM, whose lists are JSON items that
# each begin with a comma.

# Prints a process that has these arguments, and the user, variables and folder of the workload.
process() {
    # Those that Docker gives a container. Another user than root has one only through the attributes of a program.
    allowed='"CAP_AUDIT_WRITE", "CAP_CHOWN", "CAP_DAC_OVERRIDE", "CAP_FOWNER", "CAP_FSETID", "CAP_KILL", "CAP_MKNOD",
        "CAP_NET_BIND_SERVICE", "CAP_NET_RAW", "CAP_SETFCAP", "CAP_SETGID", "CAP_SETPCAP", "CAP_SETUID", "CAP_SYS_CHROOT"'
    [ -z "$is_privileged" ] || allowed=$allowed',
        "CAP_AUDIT_CONTROL", "CAP_AUDIT_READ", "CAP_BLOCK_SUSPEND", "CAP_BPF", "CAP_CHECKPOINT_RESTORE", "CAP_DAC_READ_SEARCH",
        "CAP_IPC_LOCK", "CAP_IPC_OWNER", "CAP_LEASE", "CAP_LINUX_IMMUTABLE", "CAP_MAC_ADMIN", "CAP_MAC_OVERRIDE",
        "CAP_NET_ADMIN", "CAP_NET_BROADCAST", "CAP_PERFMON", "CAP_SYSLOG", "CAP_SYS_ADMIN", "CAP_SYS_BOOT", "CAP_SYS_MODULE",
        "CAP_SYS_NICE", "CAP_SYS_PACCT", "CAP_SYS_PTRACE", "CAP_SYS_RAWIO", "CAP_SYS_RESOURCE", "CAP_SYS_TIME",
        "CAP_SYS_TTY_CONFIG", "CAP_WAKE_ALARM"'
    held=
    [ "$uid" != 0 ] || held=$allowed
    # Of several values for a variable, the last one counts.
    printf '{"args": [%s], "env": ["HOSTNAME=%s", %s%s%s], "cwd": %s,' "${1#,}" "$name" "$home" "$env" "$added_env" "$folder"
    printf '"user": {"uid": %s, "gid": %s, "additionalGids": [%s]},' "$uid" "$gid" "${groups#,}"
    printf '"capabilities": {"bounding": [%s], "effective": [%s], "permitted": [%s]},' "$allowed" "$held" "$held"
    printf '"rlimits": [{"type": "RLIMIT_NOFILE", "hard": 1048576, "soft": 1048576},'
    # Databases lock their memory, which is the VM's own.
    printf '{"type": "RLIMIT_MEMLOCK", "hard": 1125899906842624, "soft": 1125899906842624}]}'
}

# Print a further mount: a new file system with its options, or a file of the VM with its access.
new() { printf ',{"type": "%s", "source": "%s", "destination": "%s", "options": ["nosuid", %s]}' "$1" "$1" "$2" "$3"; }
shared() { printf ',{"type": "bind", "source": "%s", "destination": "%s", "options": ["rbind", "%s"]}' "$1" "$2" "$3"; }

# The VM is the boundary, so the workload shares its network and its name.
config() {
    printf '{"ociVersion": "1.0.2", "root": {"path": "/workload", "readonly": %s}, "process": ' "${is_read_only:-false}"
    [ -z "$has_init" ] || parent=',"/.blixard/bin/tini-static","--"'
    process "$parent$entrypoint$command"
    printf ', "linux": {"namespaces": [{"type": "pid"}, {"type": "mount"}]}, "mounts": ['
    printf '{"type": "proc", "source": "proc", "destination": "/proc", "options": ["nosuid", "nodev", "noexec"]}'
    new tmpfs /dev '"mode=755"'
    if [ -n "$is_privileged" ]; then
        # With the control groups below it.
        shared /sys /sys rw
        for device in /dev/fuse /dev/kmsg /dev/net/tun; do shared $device $device rw; done
    else
        new sysfs /sys '"nodev", "noexec", "ro"'
    fi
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

# Takes the user that the VM has chosen, by name or by number. As under Docker, the image's list of users gives its group
# and home.
choose_user() {
    uid=$chosen_uid gid=0 groups= home='"HOME=/"'
    is_number "$uid" || uid=$(id_of "$uid" /workload/etc/passwd) || finish "the image has no user $chosen_uid"
    account=$(grep -sEm 1 "^[^:]*:[^:]*:$uid:[0-9]+:[^:]*:[[:alnum:]/._ -]*:" /workload/etc/passwd)
    if [ -n "$account" ]; then
        gid=$(echo "$account" | cut -d: -f4)
        home="\"HOME=$(echo "$account" | cut -d: -f6)\""
    fi

    if [ -n "$chosen_gid" ]; then
        gid=$chosen_gid
        is_number "$gid" || gid=$(id_of "$gid" /workload/etc/group) || finish "the image has no group $chosen_gid"
    elif ! is_number "$chosen_uid"; then
        groups=$(awk -F: -v user="$chosen_uid" '$3 ~ /^[0-9]+$/ && index("," $4 ",", "," user ",") { printf ",%s", $3 }' \
            /workload/etc/group 2>/dev/null)
    fi
}

is_number() { [ -z "$(echo "$1" | tr -d 0-9)" ]; }

# Prints the number that the list of users or groups $2 has for the name $1.
id_of() { awk -F: -v name="$1" '$1 == name { print $3; exit }' "$2" 2>/dev/null | grep -Ex '[0-9]+'; }
