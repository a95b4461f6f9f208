#!/.blixard/bin/sh
# Runs the line $2 as the user $1. Unlike su, this also takes a number that the image does not list.
shell=/bin/sh
[ -x $shell ] || shell=/.blixard/bin/sh

name=$(awk -F: -v user="$1" '$1 == user || $3 == user { print $1; exit }' /etc/passwd 2>/dev/null)
[ -z "$name" ] || exec su -s $shell -c "$2" "$name"

case $1 in
*[!0-9]*)
    echo "the image has no user $1" >&2
    exit 126
    ;;
esac
exec nsenter -S "$1" -G 0 $shell -c "$2"
