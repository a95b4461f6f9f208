#!/bin/sh
# Substitute for systemctl on the hosts of the tutorial. It runs the command of the installed unit, and returns when the
# node is ready or has ended, as systemd does.
set -eu
unit=/usr/lib/systemd/system/blixard.service
log=/run/blixard.log
pid_file=/run/blixard.pid

is_running() { kill -0 "$(cat $pid_file)" 2>/dev/null; }
has_ended() { ! is_running; }
is_ready() { grep -qi 'is ready' $log; }
is_ready_or_ended() { is_ready || has_ended; }

wait_until() {
    deadline=$(($(date +%s) + 90))
    until "$1"; do
        [ "$(date +%s)" -lt "$deadline" ] || { echo "timeout: $1" >&2; exit 1; }
        sleep 0.2
    done
}

case "$*" in
'enable --now blixard' | 'start blixard')
    : >$log
    # The unit's other variables need systemd's control groups and its journal.
    # shellcheck disable=SC2046 # The unit's lines are split into words.
    setsid env -i -C / "PATH=$PATH" $(sed -n 's/^Environment=HOME=/HOME=/p' $unit) $(sed -n 's/^ExecStart=//p' $unit) \
        >>$log 2>&1 &
    echo $! >$pid_file
    wait_until is_ready_or_ended
    is_ready
    ;;
'stop blixard')
    kill "$(cat $pid_file)"
    wait_until has_ended
    ;;
*)
    echo "the tutorial's test has no substitute for: systemctl $*" >&2
    exit 1
    ;;
esac
