# Functions for the scenarios of a tiny guest named db. The file `model` has what its disk must contain.
export AWS_ACCESS_KEY_ID=key-of-the-test AWS_SECRET_ACCESS_KEY=secret-of-the-test
start_s3() {
    "$RCLONE" serve s3 s3 --addr 127.0.0.1:9000 --auth-key "$AWS_ACCESS_KEY_ID,$AWS_SECRET_ACCESS_KEY" >>s3.log 2>&1 &
    s3=$!
    until bash -c ': </dev/tcp/127.0.0.1/9000' 2>/dev/null; do kill -0 $s3 && sleep 0.1; done
}
field() { sed -n "s/^ *\"$1\": \"\{0,1\}\([^\",]*\).*/\1/p" | head -n 1; }
has_no_jobs() { ! blixard vm status db | grep -q '^in progress'; }
await_jobs() { for _ in $(seq 600); do has_no_jobs && return; sleep 0.2; done; exit 1; }
# Has the guest write random MiB, and writes the same to the model.
write() {
    head -c "$2M" /dev/urandom >random
    blixard vm exec db "dd of=/dev/vda ibs=64k obs=1M seek=$1 conv=fsync 2>/dev/null" <random
    dd if=random of=model bs=1M seek="$1" conv=notrunc status=none
}
has_disk() {
    rm -f export.qcow2
    model=$1 && shift
    blixard vm export-disk "$@" export.qcow2 >/dev/null
    qemu-img compare -q -F raw export.qcow2 "$model"
}

qemu_pid() { blixard vm status db -o json | field pid; }
is_running() { blixard vm status db | grep -q '^state  *running'; }
descriptors() { find "/proc/$(qemu_pid)/fd" | wc -l; }
add_s3() { blixard backup target add s3 s3://bucket/some/path --endpoint http://127.0.0.1:9000 --key-file s3.key; }
# Imports an image with random content, and runs db on it with a disk of this size, and further flags.
run_db() {
    head -c 3M /dev/urandom >model
    qemu-img convert -f raw -O qcow2 model root.qcow2
    truncate -s "$1" model
    blixard image import --name tiny --kernel "$KERNEL" --initrd "$INITRD" --root root.qcow2 --cmdline 'quiet mitigations=off'
    blixard run tiny --name db --memory 256M --disk "$@" -- true
    # shellcheck disable=SC2034 # The scenarios read it.
    id=$(blixard vm status db -o json | field id)
}

