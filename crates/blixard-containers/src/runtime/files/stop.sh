#!/bin/sh
# Runs at the power button. Sends the workload its stop signal, and kills it ten seconds later, as Docker does.
mkdir /run/stopping 2>/dev/null || exit 0

while [ ! -s /run/workload.pid ]; do sleep 0.2; done
crun --cgroup-manager=disabled kill workload "$(cat /etc/workload/stop-signal)"
sleep 10
kill -KILL "$(cat /run/workload.pid)"
