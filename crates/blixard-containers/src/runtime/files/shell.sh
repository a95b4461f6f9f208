#!/.blixard/bin/sh
# Takes a folder, and runs the workload's shell there. An image without a shell gets that of busybox, with its programs.
cd "$1" 2>/dev/null || cd /
shift
[ ! -x /bin/sh ] || exec /bin/sh "$@"
exec /.blixard/bin/sh "$@"
