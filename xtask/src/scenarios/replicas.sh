# Tests a replica under faults. Node 1 has no room for it, and db begins on node 2, so its replica is on node 3.
: || { . prelude.sh; . disks.sh; . nodes.sh; } # Never runs: see .shellcheckrc.

lacks_nothing() { status_has 'in sync, \(.* lacks 0 B\|has all data\)'; }
replica_is() { qemu-img compare -q -U -F raw "node$1/vms/replicas/$id/disk.qcow2" "$2"; }
is_copied() { soon lacks_nothing && replica_is "${1:-3}" model; }
sent_mib() { awk '$1 == "lo:" { print int($10 / 1048576) }' /proc/net/dev; }
# Runs a command, waits for the replica, and checks that at most this many MiB were sent meanwhile.
sends_at_most() {
    limit=$1 before=$(sent_mib) && shift
    "$@"
    is_copied
    echo "sent $(($(sent_mib) - before)) MiB"
    [ $(($(sent_mib) - before)) -le "$limit" ]
}
# Resizes the file system of a node, so that this many MiB are free.
leave_free() { mount -o "remount,size=$(($(df --output=used -k "node$1" | tail -n 1) + $2 * 1024))k" "node$1"; }

mkdir node1 node2 node3 s3 s3/bucket
mount -t tmpfs -o size=1G,mode=700 none node1
mount -t tmpfs -o size=12G,mode=700 none node2
mount -t tmpfs -o size=12G,mode=700 none node3
start 1
start 2 --peers 127.0.0.1:7001
start 3 --peers 127.0.0.1:7001
run_db 8G --node 2
write 2 32

step "the first copy yields to an urgent image, keeps a rate limit, needs no space on its source, and continues after both nodes were killed"
leave_free 2 64
blixard transfer limit --node 2 --up 4MiB/s
blixard image fetch tiny --node 3
blixard cluster set --copies 1
head -c 16M /dev/urandom >urgent
blixard image import --name urgent --kernel "$KERNEL" --initrd urgent
blixard transfer limit --node 1 --up 128KiB/s
blixard image fetch urgent --node 3 >fetch.log 2>&1 &
blixard vm set db --replicas 1 --rpo 1s
soon status_has 'copying, got'
started=$(date +%s)
soon status_has 'copying, got 1[0-9]'
same "$(($(date +%s) - started >= 4))" 1
blixard transfer cancel urgent --node 3
soon status_has 'copying, got 2[6-9]'
kill_node 2 && kill_node 3
resume() { leave_free 2 12000 && start 2 && start 3; }
sends_at_most 24 resume
blixard transfer limit --node 2 --up none
before_descriptors=$(descriptors)

step "only differences move: after a write, a discard, growth, a reboot, and a killed QEMU"
in_guest() {
    blixard vm exec db "head -c 10485760 /dev/urandom >/tmp/random && $1" 2>/dev/null
    rm -f export.qcow2
    blixard vm export-disk db export.qcow2 >/dev/null
    qemu-img convert -O raw export.qcow2 model
}
blixard vm set db --rpo 24h >/dev/null
in_guest 'for mib in 0 10 20 30 40; do dd if=/tmp/random of=/dev/vda bs=1M seek=$((4000 + mib)) conv=fsync; done'
same "$(exit_code replica_is 3 model)" 1
sends_at_most 60 blixard vm set db --rpo 1s
fallocate --punch-hole -o 1M -l 8M model
# QEMU ignores a discard while a point is being read.
discard='blkdiscard -o 1048576 -l 8388608 /dev/vda; dd if=/dev/vda bs=1M skip=1 count=8 iflag=direct 2>/dev/null | cmp -s -n 8388608 - /dev/zero'
sends_at_most 2 soon blixard vm exec db "$discard"
truncate -s 9G model
blixard vm set db --disk 9G
sends_at_most 5 write 9000 1
same "$(($(descriptors) <= before_descriptors + 8))" 1
sends_at_most 3 blixard vm restart db
blixard vm set db --rpo 24h >/dev/null
write 50 4
kill -KILL "$(qemu_pid)"
sends_at_most 8 blixard vm set db --rpo 1s

step "a backup target that hangs does not hold the replica up"
start_s3
add_s3
blixard backup create db
write 300 24
blixard backup create db --no-wait
soon sh -c "ls /proc/$(qemu_pid)/fd -l | grep -q scratch"
kill -STOP "$s3"
write 300 2
is_copied
kill -CONT "$s3"
await_jobs
blixard backup verify

step "a full replica keeps its last point, says why, and is reported"
cp --sparse=always model earlier
leave_free 3 260
write 400 16
soon status_has 'lagging.*less than .* MiB of free space'
replica_is 3 earlier
blixard doctor --addr "$PWD/node2/node-2-registry.json" | grep 'on node 3 has fallen behind'
leave_free 3 12000
is_copied

step "either node is killed at 30 moments of points and journals"
for round in $(seq 30); do
    write $((round * 10)) 3
    sleep "0.$(printf %02d $((round * 17 % 60)))"
    kill_node $((2 + round % 2))
    start $((2 + round % 2))
    [ $((round % 5)) != 0 ] || is_copied
done

step "a restore reaches the replica"
blixard vm snapshot create db saved
cp --sparse=always model saved
write 1 2
write 700 2
is_copied
blixard vm stop db --force
mv saved model
sends_at_most 110 blixard vm snapshot restore db saved

step "a deleted disk is not replaced by an empty one, and the replica takes over"
rm "node2/vms/$id/disk.qcow2"
same "$(exit_code blixard vm start db --timeout 5s | tr 1-9 x)" x
blixard vm stop db
replica_is 3 model
blixard vm failover db --yes
has_disk model db
is_copied 2

step "after the death of a host, disk and volume are from one instant"
blixard volume create data --size 16M
blixard volume attach data db
blixard vm start db
count_on() { blixard vm exec db "load-volumes 2>/dev/null; until [ -b /dev/sda ]; do sleep 1; done; head -c 12 $1 | tr -dc 0-9"; }
for host in 3 2 3; do
    start_count=$(count_on /dev/sda)
    blixard vm exec db "(n=$((start_count + 0)); while n=\$((n + 1)); do for disk in vda sda; do \
        printf '%-12s' \$n | dd of=/dev/\$disk conv=fsync; done; done) >/dev/null 2>&1 </dev/null &"
    volume=$(blixard volume status data -o json | field id)
    has_progress() {
        qemu-img dd -U -f qcow2 bs=512 count=1 "if=node$((5 - host))/vms/replicas/$volume/disk.qcow2" of=sector 2>/dev/null &&
            [ "0$(head -c 12 sector | tr -dc 0-9)" -gt $((start_count + 20)) ]
    }
    soon has_progress
    kill_host "$host"
    blixard vm failover db --yes
    first=$(count_on /dev/vda) second=$(count_on /dev/sda)
    echo "counters: $first and $second"
    same "$((first - second >= 0 && first - second <= 1 && second > start_count))" 1
    before=$(sent_mib) epoch=$(blixard vm status db -o json | field epoch)
    start "$host"
    soon status_has "node $host: in sync"
    soon sh -c "'$PROGRAM' vm snapshot list db | grep -q before-failover-$((epoch - 1))"
    echo "sent $(($(sent_mib) - before)) MiB for the replica and the snapshot"
    [ $(($(sent_mib) - before)) -le 10 ]
    same "$(find /proc/[0-9]*/fd -lname "*/vms/$id/disk.qcow2" -printf '%l\n' 2>/dev/null | grep -c "node$host/" || true)" 0
done
