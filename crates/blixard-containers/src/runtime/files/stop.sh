#!/bin/sh
# Sends the workload its stop signal, and kills it when its time is over.
#
# Runs at the power button, and by order of the guard. The guard passes `--kill-in SECONDS`, again every few seconds.

now() { cut -d . -f 1 /proc/uptime; }
kill_in() { echo $(($(now) + $1)) >"/run/kill-at.$$" && mv "/run/kill-at.$$" /run/kill-at; }

[ "$1" != --kill-in ] || kill_in "$2"
mkdir /run/stopping 2>/dev/null || exit 0

while [ ! -s /run/workload.pid ]; do sleep 0.2; done
crun --cgroup-manager=disabled kill workload "$(cat /run/stop-signal)"

# The time of Docker holds until the guard passes another. A host of release 0.4.0 passes none.
[ -e /run/kill-at ] || kill_in 10
sleep 1
until [ "$(now)" -gt "$(cat /run/kill-at)" ]; do sleep 0.5; done
: >/run/killed
kill -KILL "$(cat /run/workload.pid)"
