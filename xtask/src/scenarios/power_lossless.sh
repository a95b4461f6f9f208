# Cuts the power of a host that has a VM with --rpo 0, or its replica.
: || { . prelude.sh; . disks.sh; . nodes.sh; . power_host.sh; } # Never runs: see .shellcheckrc.

step "with --rpo 0, no cut of power loses a flushed write"
# The majority outlasts the loss of both hosts.
start 4 --witness --join "$(blixard cluster token create)"
start 5 --witness --join "$(blixard cluster token create)"
blixard cluster voters --count 5
soon status_has 'node 3: in sync, has all data'
blixard vm set db --ha --rpo 0

is_on() { [ "$(blixard vm status db -o json | field node)" = "$1" ]; }
has_reported() { [ "$(wc -l <reported)" -ge "$1" ]; }
# The guest appends records to both disks, and reports each number once both have flushed it.
append_records() {
    blixard vm exec db "load-volumes; until [ -b /dev/sda ]; do sleep 1; done; count=0; while :; do
        for disk in /dev/vda /dev/sda; do
            printf '$round %509d\n' \$((count + 1)) | dd of=\$disk bs=512 seek=\$count iflag=fullblock conv=fsync 2>/dev/null || exit
        done; count=\$((count + 1)); echo \$count; done" >reported 2>>append.log &
    writer=$!
}
# Checks that both disks have all reported records, without a gap.
check_records() {
    soon export_disks >>export.log 2>&1
    for disk in disk volume; do
        qemu-img convert $disk.qcow2 $disk.raw
        found=$(head -c 4M $disk.raw | tr -d '\0' | awk -v round="$round" '$1 != round || $2 != NR { exit } { last = NR } END { print last + 0 }')
        [ "$found" -ge "$flushed" ] || { echo "the $disk has $found of $flushed flushed records" >&2; exit 1; }
    done
}

blixard vm start db
for round in 1 2 3 4 5; do
    soon status_has 'node 3: in sync, flushes wait'
    soon blixard vm exec db true
    append_records
    soon has_reported $((1 + $(od -An -N1 -tu1 /dev/urandom)))
    soon status_has 'node 3: in sync, flushes wait'

    # Both hosts are lost before either notices, so only the disk of the replica has the records.
    guest=$(qemu_pid)
    kill -KILL "$host" "$(cat node2.pid)" "$(awk '{ print $4 }' "/proc/$guest/stat")" "$guest"
    kill "$writer" 2>/dev/null || true
    { wait "$host" "$writer" "$(cat node2.pid)" || true; } 2>/dev/null
    flushed=$(wc -l <reported)
    power_on
    soon is_on 3
    check_records

    # The host that now runs the guest loses its power too, and returns as the replica.
    start 2
    soon status_has 'node 2: in sync, flushes wait'
    cut_power_after true
    soon is_on 2
    check_records
    echo "round $round: both cuts have left all $flushed flushed records"
    power_on
done
