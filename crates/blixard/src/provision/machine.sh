# Steps that run as root on a host. The caller sets the variables that a step names, and calls one step.
#
# A step prints only at its end. So it is not cut off in the middle when its connection breaks.
# shellcheck shell=sh disable=SC2154
set -eu
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
# The service keeps root's client key below this folder.
export HOME=/root
unset XDG_STATE_HOME
cd /

settings=/etc/blixard/blixard.toml
start_seconds_max=60
# Guests with HA pause after a minute without their node. The old program has to run again before that.
upgrade_seconds_max=30
# A new program that runs for this long has started.
stable_seconds=10

prefix=/usr
[ ! -e /usr/local/lib/systemd/system/blixard.service ] || prefix=/usr/local
program=$prefix/bin/blixard
unit_file=$prefix/lib/systemd/system/blixard.service

# The last line becomes the error of the command.
fail() {
    printf '%s\n' "$@" >&2
    exit 1
}

# The login may print other text, also without the end of its line.
fact() {
    printf '\nblixard-fact %s %s\n' "$1" "$2"
}

unit() {
    systemctl show --value --property "$1" blixard
}

# Waits for a step that an earlier command has left running.
lock() {
    exec 9>/run/blixard-install.lock
    flock --wait 1200 9 || fail "another installation still runs on this host"
}

# Prints the file in which the node of this host names its key and its cluster, if there is one.
registry() {
    data_dir=$("$program" config show -o json 2>/dev/null | tr -d '\n' |
        sed -n 's/.*"key": "data_dir", *"value": "\([^"]*\)".*/\1/p')
    for file in "${data_dir:-/var/lib/blixard}"/node-*-registry.json; do
        [ ! -e "$file" ] || echo "$file"
    done | head -n 1
}

describe_service() {
    if [ "$(unit ActiveState)" = activating ] && [ -n "$(unit StatusText)" ]; then
        unit StatusText
    else
        # The unit's log has many lines of systemd for each failed start. The name in brackets reports a failed exec.
        journalctl --identifier blixard --identifier '(blixard)' --lines 8 --output cat --no-pager | uniq
    fi
}

inspect() {
    [ -d /run/systemd/system ] || fail "it does not run systemd: install Blixard there by hand"
    lock
    case "$(unit FragmentPath)" in
    '' | /usr/* | /lib/*) ;;
    *) fail "its service is masked, or has a unit of your own: manage this host by hand" ;;
    esac

    fact architecture "$(uname -m)"
    if [ -e "$unit_file" ]; then
        fact prefix "$prefix"
        fact version "$("$program" --version 2>/dev/null | cut -d ' ' -f 2)"
        fact kill_mode "$(unit KillMode)"
    fi
    if systemctl --quiet is-active firewalld 2>/dev/null; then
        fact firewall firewalld
    elif LC_ALL=C ufw status 2>/dev/null | grep -q '^Status: active'; then
        fact firewall ufw
    fi
    if grep -Eqs '^[[:space:]]*(join|peers)[[:space:]]*=' "$settings"; then
        fact joins yes
    fi
    file=$(registry)
    [ -z "$file" ] || fact registry "$(tr -d '\n' <"$file")"
}

# Creates the folder $staging for the files to install.
prepare() {
    mkdir -p "${staging%/*}"
    # An interrupted command leaves its files.
    find "${staging%/*}" -mindepth 1 -maxdepth 1 -mmin +120 -exec rm -rf {} +
    mkdir -m 700 "$staging" "$staging/apparmor"
}

discard() {
    rm -rf "$staging"
}

name_package() {
    file=$(sh "$staging/install.sh" --print-file)
    fact file "$file"
}

run_installer() {
    sh "$staging/$installer" >"$staging/log" 2>&1
}

# Runs the script $installer in $staging, on a host without a node.
install_software() {
    lock
    trap 'rm -rf "$staging"' EXIT
    # A package starts a service that is still enabled. Without a ticket, its node would create a cluster.
    systemctl --quiet disable --now blixard 2>/dev/null || true
    run_installer || fail "$(tail -n 15 "$staging/log")"
}

test_guest() {
    # The exit code states the worst finding.
    findings=$("$program" doctor --test -o json) || true
    fact findings "$(printf %s "$findings" | tr -d '\n')"
}

# Starts the service, now and at each boot. With a $ticket, the node joins its cluster.
start_node() {
    lock
    action=start
    if [ -n "$ticket" ]; then
        umask 077
        # At the end of the file, the line might belong to a table. A byte order mark is valid only at the beginning.
        printf 'join = "%s"\n' "$ticket" >"$settings.new"
        LC_ALL=C sed -e '1s/^\xEF\xBB\xBF//' -e '/^[[:space:]]*join[[:space:]]*=/d' "$settings" >>"$settings.new"
        # After a power cut, an enabled service without its ticket would create a cluster.
        sync "$settings.new"
        mv "$settings.new" "$settings"
        sync "${settings%/*}"
        # The node may still wait with the ticket of an earlier attempt.
        action=restart
    fi
    systemctl --quiet enable blixard
    timeout "$start_seconds_max" systemctl "$action" blixard 2>/dev/null || fail "$(describe_service)"
}

# Makes the key $client an admin with the name $name.
grant() {
    # Each release has the command under this name.
    "$program" cluster grant "$client" --role admin --name="$name" --addr "$(registry)" >/dev/null
}

becomes_active() {
    deadline=$(($(date +%s) + upgrade_seconds_max))
    until [ "$(unit ActiveState)" = active ]; do
        [ "$(unit ActiveState)" != failed ] && [ "$(date +%s)" -lt "$deadline" ] || return 1
        sleep 1
    done
}

# Succeeds if the service becomes active, and then keeps its process.
is_stable() {
    becomes_active || return 1
    process=$(unit MainPID)
    deadline=$(($(date +%s) + stable_seconds))
    while [ "$(date +%s)" -lt "$deadline" ]; do
        sleep 1
        [ "$(unit ActiveState) $(unit MainPID)" = "active $process" ] || return 1
    done
}

save_as() {
    cp -p "$program" "$staging/$1-program"
    cp -p "$unit_file" "$staging/$1-unit"
}

# Runs a saved program. Ends with 124, as timeout does, if that is still starting.
return_to() {
    # Guests' processes keep the file that they run. The callers test the result, which turns `set -e` off here.
    cp -p "$staging/$1-program" "$program.new" || return 1
    cp -p "$staging/$1-unit" "$unit_file.new" || return 1
    sync "$program.new" "$unit_file.new" || return 1
    mv "$program.new" "$program" || return 1
    mv "$unit_file.new" "$unit_file" || return 1
    systemctl daemon-reload
    timeout "$start_seconds_max" systemctl restart blixard 2>/dev/null || case $? in
    124) return 124 ;;
    # systemd repeats a start that has failed.
    *) becomes_active ;;
    esac
}

# Runs the script $installer in $staging, and restarts the node. Returns to the old program if the new one does not start.
upgrade() {
    lock
    trap 'rm -rf "$staging"' EXIT
    save_as old
    process=$(unit MainPID)

    if run_installer; then
        # An installer restarts no service that is stopped, and obeys the host's policy.
        [ "$(unit MainPID)" != "$process" ] || systemctl --no-block restart blixard
        deadline=$(($(date +%s) + upgrade_seconds_max))
        while [ "$process" != 0 ] && [ "$(unit MainPID)" = "$process" ] && [ "$(date +%s)" -lt "$deadline" ]; do
            sleep 1
        done
        ! is_stable || return 0
        reason=$(describe_service)
    else
        reason=$(tail -n 15 "$staging/log")
        ! cmp -s "$program" "$staging/old-program" || fail "$reason"
    fi

    save_as new
    status=0
    return_to old || status=$?
    case $status in
    0) fail "$reason" "the new program did not start, and the old one runs again" ;;
    124) fail "$reason" "the new program did not start, and the old one is still starting" ;;
    esac
    # The feature level may have risen meanwhile. Only the new program can read the data then.
    old_reason=$(describe_service)
    return_to new || true
    fail "$reason" "the old program:" "$old_reason" "neither program has started, and the new one stays installed"
}
