#!/bin/sh
# The login shell of root. Each process that it starts gets the workload's process ids, and ends with the workload.
workload=$(cat /run/workload.pid)
export SHELL=/usr/libexec/enter

# Blixard's own client sends lines for the VM: they signal other sessions, change keys, or run the user's line in $SHELL.
if [ -n "$BLIXARD_CLIENT" ] && [ $# = 2 ] && [ "$2" != 'exec /.blixard/libexec/sftp' ]; then
    exec nsenter -F -t "$workload" -p /bin/sh "$@"
fi
exec nsenter -t "$workload" -p "$SHELL" "$@"
