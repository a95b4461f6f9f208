#!/bin/sh
# Runs at the power button, and by order of the guard. Sends the workload its stop signal, and kills it ten
# seconds later, as Docker does.
mkdir /run/stopping 2>/dev/null || exit 0

while [ ! -s /run/workload.pid ]; do sleep 0.2; done
crun --cgroup-manager=disabled kill workload "$(cat /run/stop-signal)"
sleep 10
kill -KILL "$(cat /run/workload.pid)"
