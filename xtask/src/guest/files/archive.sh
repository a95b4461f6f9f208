# Copies an index and some packages of Debian's archive into this folder, with the kernel for virtual machines.
# Arguments: the URL of the archive, an architecture, and the packages.
mirror=${1%/} architecture=$2
shift 2
suite=dists/trixie
index=main/binary-$architecture/Packages.xz

# Takes a path in the archive, and another one for the copy.
get() {
    curl --fail --silent --show-error --location --retry 5 --create-dirs --output "${2:-$1}" "$mirror/$1"
}

# Prints a field of the newest version of a package.
field() {
    awk -v package="$1" -v field="$2:" \
        '$1 == "Package:" { name = $2 } name == package && $1 == field { value = $2 } END { print value }' list
}

# The other architecture keeps its packages only as long as the signed file stays the same.
get $suite/InRelease release
cmp -s release $suite/InRelease || rm -f complete-*
mkdir -p $suite && mv release $suite/InRelease

# A cache may have an older index under its plain name.
hash=$(awk -v path="$index" '$3 == path && length($1) == 64 { print $1 }' $suite/InRelease)
get "$suite/${index%/*}/by-hash/SHA256/$hash" "$suite/$index"
xz --decompress --stdout "$suite/$index" | grep -E '^(Package|Filename): |^Depends: linux-image-' >list

for package in "$(field "linux-image-cloud-$architecture" Depends)" "$@"; do
    get "$(field "$package" Filename)"
done
rm list
