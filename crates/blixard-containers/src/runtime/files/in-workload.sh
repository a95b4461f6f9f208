#!/bin/sh
# Changes to the workload's files. Takes a folder there, and the arguments of a shell.
exec nsenter -t "$(cat /run/workload.pid)" -m -r /.blixard/libexec/shell "$@"
