# Prepares a scenario, in an empty folder and in new namespaces. PROGRAM is the path of blixard.
set -eu

blixard() { "$PROGRAM" "$@"; }
step() { echo "$0: $*"; }
same() { [ "$1" = "$2" ] || { echo "expected \"$2\", got \"$1\"" >&2; exit 1; }; }
exit_code() { "$@" >&2 && echo 0 || echo $?; }

# Repeats a command until it succeeds, for at most ten minutes.
eventually() {
    deadline=$(($(date +%s) + 600))
    until "$@"; do
        [ "$(date +%s)" -lt "$deadline" ] || { echo "timeout: $*" >&2; exit 1; }
        sleep 2
    done
}

# Starts a node with these flags, and waits until it answers.
start_node() {
    nodes=$((${nodes:-0} + 1))
    blixard node "$@" >"$HOME/node-$nodes.log" 2>&1 &
    eventually grep -qi 'is ready' "$HOME/node-$nodes.log"
}

explain_failure() {
    [ $? != 0 ] || return 0
    tail -n 20 "$HOME"/*.log || true
    for vm in $(blixard vm list -o name); do
        blixard vm status "$vm" && blixard vm logs --tail 40 "$vm"
    done
}
trap explain_failure EXIT

export HOME="$PWD"
# All nodes share the name of this machine.
export BLIXARD_HOST_NUMBERS=1
ip link set lo up
# A node that runs as root has its settings and its data in these folders.
mkdir settings lib
mount --bind lib /var/lib
[ ! -d /etc/blixard ] || mount --bind settings /etc/blixard
