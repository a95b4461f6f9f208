#!/bin/sh
# Takes the arguments of a shell, and runs that with the variables of the workload.
. /run/login
set -- env -i "HOSTNAME=$(cat /run/hostname)" ${TERM:+"TERM=$TERM"} "$@"

# A shell controls its jobs only if its session is among the processes that it can see.
[ ! -t 0 ] || exec setsid -c "$@"
exec "$@"
