# Tests a pool that hangs for minutes, and then one that gives errors. Its file system is a FUSE program, which the
# scenario stops or kills. db is in another pool of the same host, and must notice nothing.
: || { . prelude.sh; . disks.sh; . nodes.sh; } # Never runs: see .shellcheckrc.

mount_bad() {
    bindfs -f --write-rate=2M bad-disk bad &
    server=$!
    soon mountpoint -q bad
}
# Runs a command that must not wait for the bad pool.
promptly() { timeout 45 "$PROGRAM" "$@"; }
shows() { pattern=$1 && shift && promptly "$@" | grep -q "$pattern"; }
has_moved() { promptly vm status "$1" -o json | grep -q '"moves": \[\]'; }
is_in_pool() { readlink "node2/vms/$id/disk.qcow2" | grep -q "^$PWD/$1/" && has_moved db; }
is_copying() { [ -n "$(find bad-disk -path "*/$(blixard vm status "$1" -o json | field id)-*" -size +1M)" ]; }
read_text() { blixard vm exec victim "dd if=/dev/vda bs=1M skip=$1 count=1 iflag=direct 2>/dev/null | head -c 6"; }
has_texts() { [ "$(read_text 4) $(read_text 5)" = 'before during' ]; }
node_figure() { awk -v name="$1:" '$1 == name { print $2 }' "/proc/$(cat node2.pid)/status"; }
node_ticks() { awk '{ print $14 + $15 }' "/proc/$(cat node2.pid)/stat"; }
at_most() { [ "$2" -le "$3" ] || { echo "$1: $2, which is above $3" >&2; exit 1; }; }
is_copied() { status_has 'in sync, \(.* lacks 0 B\|has all data\)'; }

# Uses each kind of work on disks once.
db_works() {
    rounds=$((${rounds:-0} + 1))
    write "$rounds" 1
    promptly vm snapshot create db "round-$rounds"
    promptly backup create db --target folder
    soon is_copied
    has_disk model db
    promptly vm stop db --force
    promptly vm start db
    promptly vm create "new-$rounds" --image tiny --memory 128M --disk 8M --node 2
    promptly vm stop "new-$rounds" --force
    promptly vm delete "new-$rounds" --yes
    promptly trash list
    promptly trash empty --yes
}

mkdir bad bad-disk backups
mount_bad
start 1
start 2 --join "$(blixard cluster token create)"
start 3 --join "$(blixard cluster token create)"
soon blixard pool add bad "$PWD/bad/pool" --host 2
blixard pool add good "$PWD/good2" --host 2
blixard pool add good "$PWD/good3" --host 3
blixard backup target add folder "$PWD/backups" --key-file folder.key
run_db 32M --node 2
blixard vm set db --replicas 1 --rpo 1s
blixard run tiny --name victim --memory 256M --disk 16M --node 2 --pool bad -- true
blixard vm exec victim 'printf before | dd of=/dev/vda bs=1M seek=4 conv=fsync 2>/dev/null'
blixard vm snapshot create victim saved
for vm in mover1 mover2 mover3; do blixard vm create "$vm" --image tiny --memory 128M --disk 16M --node 2; done
db_works

step "a pool hangs, with a guest that writes to it, a snapshot, and three disks that move into it"
blixard vm exec mover1 'dd if=/dev/urandom of=/dev/vda bs=1M count=16 conv=fsync 2>/dev/null'
blixard vm set mover1 --pool bad
soon is_copying mover1
kill -STOP "$server"
for vm in mover2 mover3; do promptly vm set "$vm" --pool bad; done
blixard vm exec victim 'printf during | dd of=/dev/vda bs=1M seek=5 conv=fsync' >writer.log 2>&1 &
blixard vm snapshot create victim hung >snapshot.log 2>&1 &
soon shows 'has not answered' pool list
db_works
promptly vm set db --pool good
soon is_in_pool good2
promptly vm exec mover2 true
shows 'pool bad is unavailable' doctor --addr "$PWD/node2/node-2-registry.json"

step "the node stays calm for two minutes"
ticks=$(node_ticks) threads=$(node_figure Threads) kib=$(node_figure VmRSS) lines=$(wc -l <node2.log)
end=$(($(date +%s) + 120))
while [ "$(date +%s)" -lt "$end" ]; do
    shows 'has not answered' pool list
    sleep 10
done
ticks=$(($(node_ticks) - ticks)) threads=$(($(node_figure Threads) - threads))
kib=$(($(node_figure VmRSS) - kib)) lines=$(($(wc -l <node2.log) - lines))
echo "it used $ticks ticks of the processor, and gained $threads threads, $kib KiB and $lines lines of log"
at_most 'ticks of the processor' "$ticks" 1200
at_most 'new threads' "$threads" 4
at_most 'KiB of new memory' "$kib" 10000
at_most 'new lines of the log' "$lines" 20

step "the node restarts while the pool hangs"
kill_node 2
start 2
db_works
# The copy of this guest cannot end.
promptly vm stop mover1 --force

step "the pool answers again, and its work continues"
kill -CONT "$server"
for vm in mover1 mover2 mover3; do soon has_moved "$vm"; done
soon has_texts

step "the pool gives errors"
kill -KILL "$server"
soon shows 'not connected' pool list
same "$(exit_code promptly vm exec victim 'printf failed | dd of=/dev/vda bs=1M seek=6 conv=fsync')" 1
same "$(exit_code promptly vm snapshot create mover2 none)" 8
db_works

step "the pool is repaired, and has lost nothing"
for vm in victim mover1 mover2 mover3; do promptly vm stop "$vm" --force; done
umount bad
mount_bad
soon eval "! shows 'not connected' pool list"
blixard vm start victim
soon has_texts
blixard vm snapshot restore victim saved --yes --restart
