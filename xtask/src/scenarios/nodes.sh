# Functions for the scenarios in which db has a replica. Commands go to node 1.
export BLIXARD_NODE_ADDR="$PWD/node1/node-1-registry.json"
start() {
    number=$1 && shift
    "$PROGRAM" node --id "$number" --bind "${address:-127.0.0.1}:700$number" --data-dir "node$number" "$@" >>"node$number.log" 2>&1 &
    echo $! >"node$number.pid"
    until blixard vm list --addr "$PWD/node$number/node-$number-registry.json" >/dev/null 2>&1; do
        kill -0 $!
        sleep 0.1
    done
}
kill_node() { kill -KILL "$(cat "node$1.pid")" && { wait "$(cat "node$1.pid")" || true; } 2>/dev/null; }
# Kills the node that runs db, with its guard and QEMU.
kill_host() {
    pid=$(qemu_pid)
    kill_node "$1"
    kill -KILL "$(awk '{ print $4 }' "/proc/$pid/stat")" "$pid"
}
soon() { for _ in $(seq 900); do "$@" && return; sleep 0.2; done; echo "timeout: $*" >&2; exit 1; }
status_has() { blixard vm status db 2>/dev/null | grep -q "^replica  .*$1"; }
has_logged() { blixard vm logs "$1" | grep -q "$2"; }

