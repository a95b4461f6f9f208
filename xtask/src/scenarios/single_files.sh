# Copies files from attached backups and snapshots, in the Debian guest `rescue` on node 1, while their sources fail.
: || { . prelude.sh; . disks.sh; . nodes.sh; } # Never runs: see .shellcheckrc.

in_rescue() { blixard vm exec -n rescue "$@"; }
attached() { blixard backup attachments rescue -o json | field "$1"; }
cpu_ticks() { awk '{ print $14 + $15 }' "/proc/$(cat node1.pid)/stat"; }
memory_mib() { awk '$1 == "VmRSS:" { print int($2 / 1024) }' "/proc/$(cat node1.pid)/status"; }
# Attaches a point, and sets `disk` to the path of its first disk.
attach() {
    disk=$(blixard backup attach "$1" --to rescue -o json | field path)
    eventually in_rescue "test -b $disk"
}
read_mib() { in_rescue "dd if=$disk bs=1M skip=$1 count=1 iflag=direct status=none"; }
has_mib() { read_mib "$1" >got && dd if=saved bs=1M skip="$1" count=1 status=none | cmp -s - got; }

mkdir -p s3/bucket
start 1
start 2 --peers 127.0.0.1:7001
start 3 --peers 127.0.0.1:7001
start_s3
add_s3
blixard image import --name debian "$IMAGE"
blixard run debian --name rescue --node 1 --memory 1G --timeout 10m -- true

step "the commands of the manual bring back a file that was deleted after its backup"
head -c 1M /dev/urandom >letter
blixard vm exec rescue 'cat >/root/letter; sync' <letter
blixard backup create rescue
in_rescue 'rm /root/letter'
attach rescue@today
eventually in_rescue "test -b $disk-part1"
in_rescue "mount -o ro,noload $disk-part1 /mnt && cat /mnt/root/letter" | cmp - letter
echo "fetched $(($(attached fetched_bytes) >> 20)) MiB"
[ "$(attached fetched_bytes)" -le $((50 << 20)) ]
in_rescue 'cmp /mnt/usr/bin/bash /usr/bin/bash'

step "for three minutes, a target that hangs gives errors, and the guest goes on"
kill -STOP "$s3"
in_rescue "systemd-run -q -u reader sh -c 'for n in \$(seq 300 999); do dd if=$disk of=/dev/null bs=1M skip=\$n count=1 iflag=direct; done'"
eventually sh -c "'$PROGRAM' backup attachments rescue | grep 'no answer within'"
lines=$(wc -l <node1.log) ticks=$(cpu_ticks) memory=$(memory_mib) began=$(date +%s)
while [ $(($(date +%s) - began)) -lt 180 ]; do
    in_rescue 'date >/root/alive && sync /root/alive && sleep 20'
done
echo "log lines $(($(wc -l <node1.log) - lines)), CPU $((($(cpu_ticks) - ticks) / 100)) s, memory $memory to $(memory_mib) MiB"
[ $(($(wc -l <node1.log) - lines)) -le 60 ]
[ $(($(memory_mib) - memory)) -le 64 ]
blixard vm snapshot create rescue meanwhile
kill -CONT "$s3"
in_rescue 'systemctl stop reader; cmp /mnt/usr/bin/perl /usr/bin/perl && umount /mnt'

step "a guest loses the disks that were detached while its node was dead"
kill_node 1
blixard backup detach --from rescue --addr "$PWD/node2/node-2-registry.json"
start 1
eventually in_rescue "test ! -e $disk"
soon sh -c '[ -z "$(ls node1/attachments)" ]'

step "a snapshot follows its VM through a move, and through the loss of its host"
blixard host cordon 1
run_db 64M --replicas 1 --rpo 1s
write 2 60
cp model saved
blixard vm snapshot create db good
write 2 60
attach db@good
has_mib 0
has_mib 10
first=$(blixard vm status db -o json | field node)
second=$((5 - first))
blixard vm migrate db --to "$second"
has_mib 1
has_mib 20
soon sh -c "ls node$first/vms/replicas/$id/snapshots/points/vm/*.json"
soon status_has 'in sync'

pid=$(qemu_pid)
kill_node "$second"
kill -KILL "$pid"
same "$(exit_code read_mib 30)" 1
blixard backup attachments rescue
blixard vm failover db --yes
eventually has_mib 30
same "$(attached failure)" null

step "a drain names the attachment that keeps a guest on its host"
blixard host drain 1 --dry-run | grep 'backup detach --from rescue'
