# Uses a Debian guest on node 2 through node 1.
: || { . prelude.sh; . servers.sh; } # Never runs: see .shellcheckrc.

export BLIXARD_CLUSTER_COPIES=1
start_node --id 1 --bind 127.0.0.1:7001 --data-dir node-1
start_node --id 2 --bind 127.0.0.1:7002 --data-dir node-2 --peers 127.0.0.1:7001
blixard image import --addr node-2/node-2-registry.json --name debian "$IMAGE"
export BLIXARD_NODE_ADDR="$PWD/node-1/node-1-registry.json"

step "run gives a command in a new guest, whose user data has files and an error"
ssh-keygen -q -t ed25519 -N '' -f own
printf '#cloud-config\nwrite_files:\n- {path: /etc/note, content: mine}\nruncmd: [[sh, -c, exit 3]]\n' >user.yaml
same "$(blixard run debian --node 2 --memory 1G --timeout 10m --ssh-key own.pub --user-data user.yaml -- cat /etc/note)" mine

step "exec passes arguments, input, output and the exit code"
same "$(blixard vm exec debian -- printf '[%s]' 'two words' '$HOME' '')" '[two words][$HOME][]'
head -c 8000000 /dev/urandom >large
same "$(blixard vm exec debian -- cat <large | cksum)" "$(cksum <large)"
same "$(exit_code blixard vm exec debian -- sh -c 'exit 42')" 42

step "ssh opens a shell"
same "$(echo 'echo "$(id -un)@$(uname -n)"' | blixard vm ssh debian | tail -n 1)" root@debian
blixard vm exec -t debian -- test -t 0 </dev/null

step "commands take the usual forms, and signals pass in both directions"
same "$(blixard vm ssh debian -- 'echo a b | wc -w') $(blixard vm ssh debian echo '$HOME')" "2 /root"
same "$(blixard vm exec -n -u debian -e 'A=a b' debian 'echo "$(id -un) $PWD $A"')" "debian /home/debian a b"
same "$(exit_code blixard vm exec debian 'kill -KILL $$')" 137
for user in root debian; do
    rm -f started
    "$PROGRAM" vm exec -u $user debian 'echo started; sleep 777' >started &
    eventually test -s started
    kill -INT $!
    wait $! && code=0 || code=$?
    same "$code $(blixard vm exec debian 'grep -als "^sleep.777" /proc/[0-9]*/cmdline | wc -l')" "130 0"
done

step "a refused login names its next step"
blixard vm ssh nobody@debian true 2>&1 | grep 'next: .*--identity'
same "$(blixard vm ssh -n -i own debian@debian id -un)" debian

step "forward delivers everything to a reader that pauses"
port=8080
"$PROGRAM" vm forward debian $port:80 2>forward.log &
forward=$!
eventually grep 'every user and guest' forward.log
blixard vm exec debian 'truncate -s 32M /srv/zeros; systemd-run -q python3 -m http.server -d /srv 80'
download() { bash -c "exec 3<>/dev/tcp/127.0.0.1/$port; printf 'GET /$1 HTTP/1.0\r\n\r\n' >&3; sleep $2; cat <&3"; }
is_served() { download '' 0 2>/dev/null | grep -q zeros; }
eventually is_served
# A node cuts other readers that pause for 30 s.
same "$(download zeros 55 | tr -dc '\0' | wc -c)" 33554432
kill $forward

step "cp copies folders in both directions"
mkdir -p 'site/sub folder'
cp large 'site/sub folder/grüße'
ln -s 'sub folder' site/current
ln -s ../own site/outside
: >"site/$(printf 'caf\351\nau lait')"
chmod 750 'site/sub folder'
find site -exec touch -h -d @1000000000 {} +
blixard vm cp -r site debian:/srv
blixard vm cp debian:/srv/site back
diff -r --no-dereference site back
describe="find . -printf '%p %y %m %Ts %l\n' | LC_ALL=C sort | cksum"
same "$(blixard vm exec -w /srv/site debian "$describe")" "$(cd site && sh -c "$describe")"
same "$(cd back && sh -c "$describe")" "$(cd site && sh -c "$describe")"

step "plain ssh works with the printed configuration, as root and with the user's own key"
printf 'Host *\n  User ada\n  ConnectTimeout 1\n' >ssh_config
blixard ssh-config >>ssh_config
same "$(env -u BLIXARD_NODE_ADDR ssh -n -F ssh_config debian.blixard id -un)" root
same "$(ssh -n -F ssh_config -i own debian@debian.blixard id -un)" debian

step "another client logs in as an operator, and not as a viewer"
other() { BLIXARD_STATE_DIR="$PWD/other" "$PROGRAM" "$@"; }
blixard cluster grant "$(other client id -o name)" --role viewer
same "$(exit_code other vm exec debian -- true)" 4
blixard cluster grant "$(other client id -o name)" --role operator
other vm exec debian -- true

step "status and list show what the guest agent reports"
has_finished() { blixard vm status debian | grep '^cloud-init  *finished, first error: .*runcmd'; }
eventually has_finished
blixard vm list | grep ' 10\.[0-9]*\.0\.2[ ,]'

step "the guest moves there and back"
facts() { blixard vm exec --timeout 10m debian 'cat /proc/sys/kernel/random/boot_id; nproc; grep MemTotal /proc/meminfo'; }
moves_there_and_back() {
    before=$(facts)
    for node in 1 2; do
        blixard vm migrate debian --to $node
        same "$(facts)" "$before"
    done
}
blixard vm set debian --unset node
moves_there_and_back

step "memory grows at once, and with KVM the processors too"
memory_kib() { blixard vm exec --timeout 10m "$1" -- awk '/MemTotal/ { print $2 }' /proc/meminfo; }
before_kib=$(memory_kib debian)
same "$(blixard vm set debian --memory 1280M)" "VM debian: changed now: memory"
same "$(($(memory_kib debian) - before_kib))" 262144
has_its_size() { ! blixard vm status debian | grep '^until restart'; }
eventually has_its_size
has_kvm() { blixard vm status debian -o json | grep -q '"accelerator": *"kvm"'; }
if has_kvm; then
    same "$(blixard vm set debian --vcpus 2) $(blixard vm exec debian -- nproc)" "VM debian: changed now: processors 2"
else
    blixard vm set debian --vcpus 2 | grep 'started without room'
fi

step "the guest keeps its added memory through a suspension, and with KVM through moves"
before=$(facts)
blixard vm suspend debian
blixard vm resume debian
same "$(facts)" "$before"
if has_kvm; then moves_there_and_back; else blixard vm migrate debian 2>&1 | grep 'memory that was added.*--cold'; fi

step "the disk grows at once, and the memory shrinks with a restart"
blixard vm set debian --disk 12G --memory 768M | grep 'cannot shrink'
blixard vm status debian | grep '^until restart .* 1[.][23].* GiB'
has_grown() { [ "$(blixard vm exec debian -- blockdev --getsize64 /dev/vda)" = 12884901888 ]; }
eventually has_grown
blixard vm rename debian shop
blixard vm restart shop --timeout 2m
after_kib=$(memory_kib shop)
same "$((after_kib > 600000 && after_kib < 786432))" 1
same "$(blixard vm exec shop -- uname -n)" shop
same "$(blixard vm exec shop -- grep -c cert-authority /root/.ssh/authorized_keys)" 1

step "a volume has its name in the guest, and is not detached while it is mounted"
eventually blixard vm exec shop -- systemctl is-active -q qemu-guest-agent
blixard volume create data --size 1G
blixard volume attach data shop
device=/dev/disk/by-id/scsi-0QEMU_QEMU_HARDDISK_data
eventually blixard vm exec shop -- test -b "$device"
blixard vm exec shop "mkfs.ext4 -q $device && mount $device /mnt && echo kept >/mnt/note"
blixard volume detach data 2>&1 | grep 'mounted at /mnt'
blixard volume grow data --size 2G
blixard vm exec shop "resize2fs $device && umount /mnt"
blixard volume detach data
blixard volume attach data shop
eventually blixard vm exec shop -- test -b "$device"
same "$(blixard vm exec shop "mount $device /mnt && cat /mnt/note && df -BG --output=size /mnt | tail -n 1 | tr -d ' '" | xargs)" "kept 2G"

step "a snapshot has the writes that the guest has not flushed, and a clone has an identity of its own"
blixard vm exec shop 'echo cached >/root/note; echo cached >/mnt/note'
blixard vm snapshot create shop before -o json | grep '"consistency": "frozen"'
identity() { blixard vm exec --timeout 10m "$1" 'cat /etc/machine-id /etc/ssh/ssh_host_ecdsa_key.pub; grep cert-authority /root/.ssh/authorized_keys'; }
identity shop >shop.identity
blixard vm clone shop copy --snapshot before
blixard vm stop shop --force
blixard vm start copy
identity copy >copy.identity
same "$(wc -l <copy.identity) $(sort shop.identity copy.identity | uniq -d | wc -l)" "3 0"
same "$(blixard vm exec copy 'echo "$(cat /root/note) $(uname -n)"')" "cached copy"
same "$(blixard vm exec copy "mount $device /mnt && cat /mnt/note")" cached

step "a new cluster restores a backup, logs in to its guest, and gives it a login key of its own"
mkdir nas
blixard backup target add nas "$PWD/nas" --key-file nas.key
blixard backup create copy
blixard vm delete shop copy
start_node --id 1 --bind 127.0.0.1:7003 --data-dir new-cluster
export BLIXARD_NODE_ADDR="$PWD/new-cluster/node-1-registry.json"
blixard backup target add nas "$PWD/nas" --key-file nas.key
blixard backup restore copy
blixard vm start copy
same "$(identity copy)" "$(cat copy.identity)"
blixard cluster rotate-logins --finish
identity copy >rotated.identity
same "$(wc -l <rotated.identity) $(sort rotated.identity copy.identity | uniq -d | wc -l)" "3 2"
blixard vm delete copy
