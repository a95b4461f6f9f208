# A day's work with the program that has no node. CLIENT is that program.
: || { . prelude.sh; . disks.sh; } # Never runs: see .shellcheckrc.

# shellcheck disable=SC2119 # The node needs no flags.
start_node
blixard() { "$CLIENT" "$@"; }
refuses() {
    text=$1 && shift
    same "$(exit_code blixard "$@" 2>refusal)" 2
    grep -q "$text" refusal
}

step "commands for hosts name the next step"
refuses 'host init' node --data-dir elsewhere
refuses 'Linux host' config show
refuses 'Linux host' doctor --test
refuses 'vm forward' net connect
[ ! -e elsewhere ]

step "it imports a disk, runs a guest, and copies files"
run_db 8M
write 2 1
has_disk model db
blixard vm cp random db:/tmp/random
blixard vm cp db:/tmp/random copy
cmp random copy
qemu-img convert -O vmdk root.qcow2 root.vmdk
blixard image import --name converted --data root.vmdk
blixard doctor | grep -q '^ok  *qemu'

step "it reads a backup without the cluster"
mkdir backups
blixard backup target add folder "$PWD/backups" --key-file folder.key
blixard backup create db --target folder
blixard backup extract db extracted --from "$PWD/backups" --key-file folder.key
qemu-img compare -q -F raw extracted/disk0.qcow2 model

step "it shares a folder, and fetches it"
mkdir shared
cp random shared
blixard fetch "$(blixard share shared -o json | field ticket)" fetched
cmp random fetched/random

step "it serves the dashboard"
blixard ui --no-open --listen 127.0.0.1:8420 >ui.log 2>&1 &
eventually grep -q 'http://' ui.log
curl --fail --silent http://127.0.0.1:8420/ | grep -q '<title>'
