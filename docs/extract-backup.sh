#!/bin/bash
# Writes the files of a backup without Blixard. internals/backups.md describes the format.
# Copy a bucket to a folder first.
#
# Usage: extract-backup.sh REPOSITORY BACKUP_ID NEW_FOLDER [KEY_FILE]
set -euo pipefail
repository=$1 id=$2 folder=$3 key=${4:-}

decode() {
    if [ -n "$key" ]; then age --decrypt --identity "$key" "$1"; else cat "$1"; fi | zstd --decompress --quiet
}

lists=("$repository"/points/*/"$id".list)
[ -e "${lists[0]%.list}.json" ] || { echo "$repository has no backup $id" >&2; exit 1; }
chunks=$repository/chunks/$(basename "$(dirname "${lists[0]}")")
list=$(decode "${lists[0]}")

# Writes the chunks of a file of the list over a file of this host.
write_file() {
    local wanted=$1 output=$folder/$2 name='' bytes=0 first second third
    while read -r first second third; do
        if [ "$first" = file ]; then
            name=$second
            [ "$name" != "$wanted" ] || bytes=$third
        elif [ "$name" = "$wanted" ]; then
            if [ "$second" = zeros ]; then head -c 1M /dev/zero; else decode "$chunks/$second"; fi |
                dd of="$output" bs=1M seek="$first" conv=notrunc status=none
        fi
    done <<<"$list"
    truncate --size "$bytes" "$output"
}

mkdir -m 700 "$folder"
for name in image.qcow2 image.raw cdrom.qcow2 cdrom.raw kernel initrd uefi-vars.fd tpm-state; do
    if grep -q "^file $name " <<<"$list"; then write_file "$name" "$name"; fi
done

# The disk begins as its image.
if [ -e "$folder/image.qcow2" ]; then
    qemu-img convert -f qcow2 -O raw "$folder/image.qcow2" "$folder/image.raw"
    rm "$folder/image.qcow2"
fi
write_file disk0 image.raw
qemu-img convert -f raw -O qcow2 "$folder/image.raw" "$folder/disk0.qcow2"
rm "$folder/image.raw"

# shellcheck disable=SC2013 # The names have no spaces.
for name in $(sed -n 's/^file \(volume-[a-z0-9-]*\) .*/\1/p' <<<"$list"); do
    write_file "$name" volume.raw
    qemu-img convert -f raw -O qcow2 "$folder/volume.raw" "$folder/$name.qcow2"
    rm "$folder/volume.raw"
done
