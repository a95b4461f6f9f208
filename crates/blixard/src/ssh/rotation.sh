# Changes the authorities that root trusts. The file is replaced in one step, and only lines of Blixard change.
#   add TRUSTED CURRENT           adds a line for CURRENT, with the options of the line for TRUSTED, and gives that line
#                                 the number 0 if it has none
#   prune CURRENT COMMENT FIRST   removes FIRST, and each authority that has a lower number than CURRENT or comes before
#                                 it: the numbers of a guest from another cluster's backup say nothing here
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
    *"$trusted"*) has_passed=1 && false ;;
    *cert-authority*" $comment"*) [ -z "$has_passed" ] || [ "${1##*-}" -lt "${trusted##*-}" ] 2>/dev/null ;;
    *cert-authority*"$first"*) [ -n "$first" ] ;;
    *) false ;;
    esac
}
comment=$3 first=${4:-} has_passed=''
cp -p "$file" "$file.new"
{
    while IFS= read -r line || [ -n "$line" ]; do
        if [ "$step" = add ] && [ "$line" = "$known" ] && [ "${trusted#* * }" = "$trusted" ]; then
            number=${3##* }
            [ "${line%"$trusted"}" = "$line" ] || line="$line ${number%-*}-0"
        fi
        [ "$step" = prune ] && is_earlier "$line" || printf '%s\n' "$line"
    done <"$file"
    [ "$step" = prune ] || printf '%s\n' "${known%%"$trusted"*}$3"
} >"$file.new"

# The cluster forgets the earlier secret, so the change must survive a crash of the guest.
sync
mv -f "$file.new" "$file"
sync
