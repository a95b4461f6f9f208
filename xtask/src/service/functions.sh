# Functions for the scripts that run in a Debian host.
# shellcheck disable=SC2034 # The checks read the variables.

settings=/etc/blixard/blixard.toml
# Emulation on a busy machine is slow.
wait_seconds_max=600
poll_seconds=3

step() {
    echo "service: $*"
}

fail() {
    echo "service: FAILED: $*"
    systemctl --no-pager --full --lines=40 status blixard || true
    exit 1
}

must() {
    "$@" || fail "$*"
}

must_not() {
    if "$@"; then fail "not expected: $*"; fi
}

eventually() {
    deadline=$(($(date +%s) + wait_seconds_max))
    until "$@" >last 2>&1; do
        [ "$(date +%s)" -lt "$deadline" ] || fail "timed out: $*: $(cat last)"
        sleep $poll_seconds
    done
}

# Runs a command that must succeed, and keeps its output for `said`.
run() {
    "$@" >output 2>&1 || fail "$*: $(cat output)"
}

said() {
    grep -q -- "$1" output || fail "no '$1' in: $(cat output)"
}

prints() {
    text=$1
    shift
    blixard "$@" 2>&1 | tee /dev/stderr | grep -aq -- "$text"
}

unit() {
    systemctl show --value --property "$1" blixard
}

unit_is() {
    found="$(unit UnitFileState) $(unit ActiveState)"
    echo "the unit is $found"
    [ "$found" = "$*" ]
}

install_package() {
    run dpkg --force-confold --force-unsafe-io --install "$1"
}

# Prints a field of a command's JSON output. The first argument is a Python expression about `it`.
field() {
    expression=$1
    shift
    blixard "$@" -o json | python3 -S -c "import json, sys; it = json.load(sys.stdin); print($expression)"
}

# A node that starts also runs a QEMU without a guest, to ask for its abilities. That one has no name.
hypervisors() {
    # shellcheck disable=SC2013 # Each line is one word.
    for pid in $(grep --files-with-matches --no-messages '^qemu-system' /proc/[0-9]*/comm | cut -d/ -f3); do
        if grep -qszx -- -name "/proc/$pid/cmdline"; then echo "$pid"; fi
    done
}

guest_has_booted() {
    blixard vm logs "$1" | grep -q GUEST-RUNS
}

# Asks the kernel about the only guest: its 64 MiB and one processor, each with the reserve for QEMU.
guest_has_limits() {
    own=/sys/fs/cgroup$(cut -d: -f3 "/proc/$(hypervisors)/cgroup")
    [ "$(cat "$own/memory.max") $(cat "$own/cpu.max")" = "$((320 << 20)) 200000 100000" ]
}

