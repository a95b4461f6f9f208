#!/bin/sh
# Substitute for systemctl. It runs the command of the installed unit, and a start returns when the node is ready or has
# ended, as under systemd. It does not restart a node that has failed.
set -eu
log=/run/blixard.log
pid_file=/run/blixard.pid
unit=$(find /usr/local/lib/systemd/system /usr/lib/systemd/system -name blixard.service 2>/dev/null | head -n 1)

is_running() { kill -0 "$(cat $pid_file 2>/dev/null)" 2>/dev/null; }
has_ended() { ! is_running; }
is_ready() { is_running && grep -qi 'is ready' $log; }
is_ready_or_ended() { is_ready || has_ended; }

wait_until() {
    until "$1"; do sleep 0.2; done
}

start() {
    if has_ended; then
        : >$log
        # The unit's other variables need systemd's control groups and its journal. systemd passes on no open file.
        # shellcheck disable=SC2046 # The unit's lines are split into words.
        setsid env -i -C / "PATH=$PATH" $(sed -n 's/^Environment=HOME=/HOME=/p' "$unit") \
            $(sed -n 's/^ExecStart=//p' "$unit") >>$log 2>&1 </dev/null 9>&- &
        echo $! >$pid_file
    fi
    wait_until is_ready_or_ended
    is_ready
}

stop() {
    has_ended || kill "$(cat $pid_file)"
    wait_until has_ended
}

show() {
    case $1 in
    ActiveState) if is_ready; then echo active; elif is_running; then echo activating; else echo failed; fi ;;
    MainPID) if is_running; then cat $pid_file; else echo 0; fi ;;
    FragmentPath) echo "$unit" ;;
    KillMode) sed -n 's/^KillMode=//p' "$unit" ;;
    esac
}

words=
for word in "$@"; do
    case $word in
    --quiet | --system | --no-block | --) ;;
    *) words="$words ${word%.service}" ;;
    esac
done

case "${words# }" in
daemon-reload) ;;
'show --value --property '*) show "$4" ;;
'enable blixard') touch /run/blixard.enabled ;;
'enable --now blixard') touch /run/blixard.enabled && start ;;
'disable --now blixard') rm -f /run/blixard.enabled && stop ;;
'is-enabled blixard') if [ -e /run/blixard.enabled ]; then echo enabled; else echo disabled && false; fi ;;
'is-active blixard') is_ready ;;
'start blixard') start ;;
'stop blixard') stop ;;
'restart blixard') stop && start ;;
'try-restart blixard') has_ended || { stop && start; } ;;
*)
    echo "the test has no substitute for: systemctl $*" >&2
    exit 1
    ;;
esac
