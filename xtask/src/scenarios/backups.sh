# Tests snapshots and backups of a tiny guest under faults.
: || { . prelude.sh; . disks.sh; } # Never runs: see .shellcheckrc.

export BLIXARD_NODE_ADDR="$PWD/node/node-1-registry.json"
start_own_node() {
    "$PROGRAM" node --id 1 --bind 127.0.0.1:7001 --data-dir node >>node.log 2>&1 &
    node=$!
    until blixard vm list >/dev/null 2>&1; do kill -0 $node && sleep 0.1; done
}

# The data directory has a file system of its own, which the test can fill.
mkdir node full s3 s3/bucket
mount -t tmpfs -o size=900M,mode=700 none node
start_own_node
run_db 512M
folder=node/vms/$id
write 2 16
blixard volume create data --size 16M
blixard vm exec db load-volumes
blixard volume attach data db
head -c 16M /dev/urandom >volume
blixard vm exec db 'until [ -b /dev/sda ]; do sleep 1; done; dd of=/dev/sda ibs=64k obs=1M conv=fsync 2>/dev/null' <volume

step "backups go to S3, and wrong credentials are refused without showing them"
start_s3
(AWS_SECRET_ACCESS_KEY=wrong-secret && ! add_s3) >refusal 2>&1
cat refusal
same "$(grep -c 'the server answered' refusal) $(grep -c 'wrong-secret\|key-of-the-test' refusal || true)" "1 0"
add_s3
first=$(blixard backup create db -o name)
cp --sparse=always model first

step "a further backup sends only the change, and the script restores each one after an older is deleted"
write 100 8
blixard backup create db -o json >second.json
same "$(($(field added_bytes <second.json) >> 20))" 8
cp --sparse=always model second
write 104 1
third=$(blixard backup create db -o name)
blixard backup delete "$first"
for backup in "$(field job <second.json):second" "$third:model"; do
    "$EXTRACT" s3/bucket/some/path "${backup%:*}" extracted s3.key
    qemu-img compare -q -F raw extracted/disk0.qcow2 "${backup#*:}"
    qemu-img compare -q -F raw extracted/volume-data.qcow2 volume
    cmp extracted/kernel "$KERNEL"
    rm -r extracted
done
blixard backup extract db extracted --from s3://bucket/some/path --endpoint http://127.0.0.1:9000 --key-file s3.key
qemu-img compare -q -F raw extracted/disk0.qcow2 model
qemu-img compare -q -F raw extracted/volume-data.qcow2 volume

step "a target that hangs delays neither writes, nor snapshots, nor a start"
write 200 24
kill -STOP "$s3"
blixard backup create db --no-wait
write 200 2
timeout 60 "$PROGRAM" vm snapshot create db meanwhile
blixard vm restart db
kill -CONT "$s3"
await_jobs
blixard backup verify

step "a target that is gone or full fails the backup with a reason, and loses no older one"
write 210 4
kill -KILL "$s3"
blixard backup create db 2>&1 | grep 'has failed.*refused'
start_s3
mount -t tmpfs -o size=8M none full
blixard backup target add full "$PWD/full" --no-encryption
blixard backup create db --target full 2>&1 | grep 'has failed.*No space left'
blixard backup target remove full
blixard backup create db
blixard backup verify

step "a full host fails the snapshot, frees its space, and leaves the guest running"
write 300 24
before_kib=$(du -sk "$folder/snapshots" | cut -f 1)
fallocate -l $(($(df --output=avail -k node | tail -n 1) - 266 * 1024))K node/filler
blixard vm snapshot create db too-large 2>&1 | grep 'less than 256 MiB'
same "$(du -sk "$folder/snapshots" | cut -f 1)" "$before_kib"
write 301 1
blixard backup create db
rm node/filler
blixard vm snapshot delete db meanwhile

step "the node or QEMU is killed at 30 moments of snapshots, deletions and restores, and a replica follows"
start_node --id 2 --bind 127.0.0.1:7002 --data-dir replica --peers 127.0.0.1:7001
blixard vm set db --replicas 1 --rpo 1s
replica_has_all() { blixard vm status db | grep -q '^replica  .*in sync, has all data'; }
replica_has_no_snapshot() { [ -z "$(find "replica/vms/replicas/$id" -path '*/snapshots/*' -type f)" ]; }
has_no_scratch_files() { [ -d "/proc/$pid" ] && [ -z "$(find "/proc/$pid/fd" -lname '*scratch*')" ]; }
await_no_scratch_files() { for _ in $(seq 100); do has_no_scratch_files && return; sleep 0.2; done; exit 1; }
for round in $(seq 10); do
    delay=0.$(printf %02d $((round * round - 1)))
    interrupt() {
        sleep "$delay"
        kill -KILL $node
        wait $node || true
        start_own_node
        await_jobs
    }
    write $((round * 10)) 2
    cp --sparse=always model saved
    pid=$(qemu_pid)
    blixard vm snapshot create db "s$round" --no-wait >/dev/null
    if [ $((round % 2)) = 0 ]; then
        sleep "$delay"
        kill -KILL "$pid"
        await_jobs
    else
        interrupt
        # The replica's points have scratch files too, and may have been interrupted after the snapshot.
        await_no_scratch_files
    fi
    eventually is_running

    write $((round * 10 + 1)) 2
    blixard vm stop db --force >/dev/null
    blixard vm snapshot restore db "s$round" --no-wait >/dev/null
    interrupt
    mv saved model
    has_disk model db
    eventually replica_has_all
    qemu-img compare -q -U -F raw "replica/vms/replicas/$id/disk.qcow2" model

    blixard vm start db >/dev/null
    blixard vm snapshot delete db "s$round" --no-wait >/dev/null
    interrupt
    same "$(find "$folder/snapshots" -type f | wc -l)" 0
    eventually replica_has_no_snapshot
done
blixard vm set db --replicas 0
blixard cluster remove 2 --force

step "many points leave no descriptors and no space behind"
# QEMU opens descriptors for each device that the guest starts.
blixard vm exec db load-volumes
blixard vm snapshot create db base
for round in $(seq 40); do
    blixard vm snapshot create db "p$round" >/dev/null
    [ "$round" != 2 ] || before="$(descriptors) $(du -sm "$folder" | cut -f 1)"
done
same "$(($(descriptors) <= ${before% *} + 2)) $(($(du -sm "$folder" | cut -f 1) <= ${before#* } + 2))" "1 1"

step "a deleted VM comes back from S3 with its image and its volume, and no output has had a secret"
blixard backup create db
blixard vm delete db
blixard volume delete data
blixard image delete tiny
blixard backup restore db
has_disk model db
has_disk volume db --volume data
blixard vm start db
same "$(blixard vm exec db 'dd if=/dev/vda bs=1M skip=100 count=2 2>/dev/null | md5sum')" "$(dd if=model bs=1M skip=100 count=2 status=none | md5sum)"
{ blixard backup target list -o json && blixard events && blixard cluster log && cat node.log; } >outputs
same "$(grep -c 'of-the-test\|AGE-SECRET' outputs || true)" 0
