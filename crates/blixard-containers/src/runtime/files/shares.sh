# Mounts the shares of file servers.

# Takes the type, the source, the options and the folder. A server that does not answer would block for minutes.
try_mount() { timeout -s KILL 30 mount -t "$1" -o "$3" "$2" "$4" >/run/share.log 2>&1; }

mount_nfs() {
    case ",$2" in
    *,vers=* | *,nfsvers=*) try_mount nfs "$1" "nolock,$2" "$3" ;;
    *) negotiate_nfs "$@" ;;
    esac
}

# The kernel does not negotiate the version.
negotiate_nfs() {
    for version in 4.2 4.1 4.0; do
        try_mount nfs "$1" "vers=$version,$2" "$3" && return
        grep -q 'not supported' /run/share.log || break
    done
    cp /run/share.log /run/nfs4.log

    # A server may export a path only with version 3. That has its locks in a service that the guest lacks.
    try_mount nfs "$1" "vers=3,nolock,$2" "$3" && return
    # A server without version 3 has given the true reason for version 4.
    if grep -q 'refused\|not supported' /run/share.log; then cp /run/nfs4.log /run/share.log; fi
    return 1
}

# The kernel needs the address of the server, unless the options have one. Of the guest's tools, only ping prints the
# address that /etc/hosts or DNS has for a name.
mount_cifs() {
    case ",$2" in
    *,ip=* | *,addr=*) try_mount cifs "$1" "iocharset=utf8,$2" "$3"; return ;;
    esac
    server=${1#//}
    address=$(ping -c 1 -w 1 -- "${server%%/*}" 2>/dev/null | sed -n '1s/^PING .* (\(.*\)): .*/\1/p')
    [ -n "$address" ] || finish "cannot mount $1: the name of the server is unknown"
    try_mount cifs "$1" "ip=$address,iocharset=utf8,$2" "$3"
}

# Takes the number of a share, its type, its source and its options.
mount_share() {
    target=/run/shares/$1
    mkdir -p "$target"
    if [ "$2" = nfs ]; then
        mount_nfs "$3" "$4" "$target"
    else
        mount_cifs "$3" "$4" "$target"
    fi && return

    # The log has no options, and so no password.
    reason=$(sed -n '$s/.*: //p' /run/share.log)
    finish "cannot mount $3: ${reason:-the server does not answer}"
}

# The seed disk has a call of mount_share for each share.
mount_shares() {
    [ -n "$shares" ] || return 0
    require_modules "a share"
    # mount and ping resolve the name of the server.
    ln -sf /run/resolv.conf /etc/resolv.conf
    ln -sf /run/hosts /etc/hosts
    eval "$shares"
}
