#!/bin/sh
# Records a data directory of a release for `data.rs`, as root: record.sh /absolute/path/to/blixard
# Each release extends this script by what it stores anew, so an earlier archive needs the script of its own commit.
# The archive also has the release's own listings of the content. Its keys belong to no other cluster.
set -eu
program=$1
archive=$(cd "$(dirname "$0")" && pwd)/$("$program" --version | cut -d' ' -f2).tar.gz

# The namespaces keep this machine's name, addresses and paths out of the recording.
if [ "${2:-}" != isolated ]; then
    exec unshare --mount --uts --net sh "$0" "$program" isolated
fi
hostname recorded
ip link set lo up
work=/var/tmp/blixard-recording
mkdir -p $work
mount -t tmpfs -o size=4G tmpfs $work
cp "$program" $work/blixard
program=$work/blixard
cd $work
export BLIXARD_STATE_DIR="$work/user" BLIXARD_CONFIG_DIR="$work/config"

BLIXARD_RAFT_SNAPSHOT_ENTRIES=20 BLIXARD_RAFT_KEEP_ENTRIES=2 BLIXARD_ENABLE_PORT_MAPPING=false \
    "$program" node --id 1 --bind 127.0.0.1:17001 --data-dir node --hypervisor fake &
node=$!
trap 'kill -9 $node 2>/dev/null || true' EXIT
until "$program" vm list; do
    kill -0 $node
    sleep 0.2
done

{ yes disk | head -c 510; printf '\125\252'; yes content | head -c 65024; } >disk.raw
echo 'level = 3' >value
"$program" image import --name disk disk.raw
"$program" image pin disk
"$program" catalog publish disk
"$program" doc set config app.conf value
"$program" doc set config deleted value
"$program" doc delete config deleted
"$program" doc share config --read
"$program" share value
"$program" transfer limit --up 5MiB/s
"$program" cluster token create --ttl unlimited --uses 5
"$program" cluster grant "$(BLIXARD_STATE_DIR=other "$program" client id)" --role viewer --name monitor
for name in running stopped deleted; do
    "$program" vm create $name --image disk --memory 64M --config-file /etc/app.conf=doc:config/app.conf
done
"$program" vm stop stopped
"$program" vm delete deleted
# Feature level 2. No node is ever lost here, so the recipient gets no request.
echo '#cloud-config' >user-data
"$program" vm create desktop --cdrom disk --disk 8M --memory 64M --firmware uefi --screen --no-login --no-start
"$program" vm create web --image disk --memory 64M --label team=shop --description Shop --user-data user-data
"$program" vm set web --memory 96M --label tier=front
"$program" vm rename web shop
"$program" notify add webhook http://127.0.0.1:17002/hook --on node-lost --name chat
# Feature level 3. The fake driver has no disks: the tests of the program have a recording of those, and of backups.
"$program" net create office --bridge br0 --vlan 7
"$program" volume create data --size 4M
"$program" vm create db --image disk --memory 64M --protect --isolate --allow shop:5432 --outbound none
"$program" vm create windows --image disk --memory 64M --disk-bus sata --net office --net-model e1000e --tpm --no-start \
    --firmware uefi --require os=windows
"$program" cluster rotate-logins --timeout 1s || true
# Feature level 4. The grant ends in a hundred years, and the policy selects no VM, so the date changes nothing.
"$program" host label 1 name=attic zone=home
"$program" project create lab --vms 2 --memory 1G --lan office --ports 8000-8099
"$program" client grant "$(BLIXARD_STATE_DIR=ci "$program" client id)" --role operator --project lab --ttl 36500d \
    --name ci
"$program" sso allow repository=acme/lab --role operator --project lab --issuer https://127.0.0.1:17003
"$program" policy add prod --label env=prod --replicas 1 --snapshots hourly:24
"$program" pool add fast $work/fast --host attic
"$program" device add stick --host attic --usb ffff:fffe
"$program" vm create web --image disk --memory 64M --project lab --watchdog --nested --ignore-policy snapshots --no-start
"$program" cluster cordon 1
# The state also keeps rejections.
"$program" image delete disk && exit 1

mkdir listed
for listing in 'vm list' 'image list' 'cluster token list' 'cluster clients' 'doc ls config' \
    'doc share config --list' 'catalog list' 'share --list' 'transfer limit' 'notify list' 'net list' \
    'volume list' 'project list' 'policy list' 'sso list' 'pool list' 'device list' 'operation list' 'cluster status'; do
    # shellcheck disable=SC2086
    "$program" $listing -o json >"listed/$listing"
done
"$program" export >listed/export
"$program" cluster log -n 100 -o json >'listed/cluster log'
kill -9 $node
wait $node || true
tar --create --gzip --sparse --owner=0 --group=0 --numeric-owner --file "$archive" node user/client.key listed disk.raw
