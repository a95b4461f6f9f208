# Changes the authorities that root trusts. The file is replaced in one step, and only lines of Blixard change.
#   add TRUSTED CURRENT           adds a line for CURRENT, with the options of the line for TRUSTED
#   prune CURRENT COMMENT FIRST   removes FIRST, and each authority with a lower number than that of CURRENT
set -eu
step=$1 trusted=$2
file=$(readlink -f /root/.ssh/authorized_keys)

# Two admins may rotate at the same time.
exec 9<"${file%/*}"
! command -v flock >/dev/null || flock 9

if ! known=$(grep -F -m 1 "$trusted" "$file"); then
    echo "$file lacks the line of Blixard: $trusted" >&2
    exit 1
fi
[ "$step" = prune ] || ! grep -qF "$3" "$file" || exit 0

is_earlier() {
    case $1 in
    *cert-authority*" $comment"*) [ "${1##*-}" -lt "${trusted##*-}" ] 2>/dev/null ;;
    *cert-authority*"$first"*) [ -n "$first" ] ;;
    *) false ;;
    esac
}
comment=$3 first=${4:-}
cp -p "$file" "$file.new"
{
    while IFS= read -r line || [ -n "$line" ]; do
        [ "$step" = prune ] && is_earlier "$line" || printf '%s\n' "$line"
    done <"$file"
    [ "$step" = prune ] || printf '%s\n' "${known%%"$trusted"*}$3"
} >"$file.new"

# The cluster forgets the earlier secret, so the change must survive a crash of the guest.
sync
mv -f "$file.new" "$file"
sync
