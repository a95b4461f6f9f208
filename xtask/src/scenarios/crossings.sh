# Guests that cross between hosts with other versions of QEMU, and with other firmware.
# QEMU_5, QEMU_7, QEMU_10 and QEMU_NEWEST are folders with these programs. OVMF has the firmware of Debian 12.
: || { . prelude.sh; . disks.sh; . nodes.sh; } # Never runs: see .shellcheckrc.

start_with() {
    export BLIXARD_QEMU="$2/qemu-system-x86_64" BLIXARD_FIRMWARE_DIR="$PWD/$3"
    if [ "$1" = 1 ] || [ -d "node$1" ]; then start "$1"; else start "$1" --join "$(blixard cluster token create)"; fi
    version=$("$BLIXARD_QEMU" --version | sed -n 's/.*version \([0-9]*\.[0-9]*\).*/\1/p')
    soon prints "^$1 .* $version, emulated" cluster status
}
prints() { text=$1 && shift && blixard "$@" 2>&1 | grep -aq -- "$text"; }
must_print() { prints "$@" || { echo "not printed: $*" >&2; exit 1; }; }
boot_id() { blixard vm exec db 'cat /proc/sys/kernel/random/boot_id'; }
# The guest's clock is read after the host's, so only a clock that is behind fails.
clock_is_right() { [ "$(($(date +%s) - 2))" -le "$(blixard vm exec db 'date +%s')" ]; }
turn_clock_back() { blixard vm exec db "date -s @$(($(date +%s) - 600))" >/dev/null; }
await_boot() {
    blixard vm exec db 'load-volumes; until [ -b /dev/sda ]; do sleep 1; done'
    boot=$(boot_id)
}
# Checks that the guest has its memory, its disks and the time.
has_continued() {
    same "$(boot_id)" "$boot"
    same "$(blixard vm exec db 'dd if=/dev/vda bs=1M iflag=direct 2>/dev/null | md5sum')" "$(md5sum <model)"
    same "$(blixard vm exec db 'dd if=/dev/sda count=1 iflag=direct 2>/dev/null | head -n 1')" volume
    soon clock_is_right
}
move_to() {
    write "$1" 1
    turn_clock_back
    same "$(blixard vm migrate db --to "$1" -o json | field mode)" live
    has_continued
}
has_no_warning() { ! grep -i deprecated node*/vms/*/guard.stderr || exit 1; }

# Fedora has its larger firmware only as qcow2, under names that its descriptors tell.
mkdir small large none
cp "$OVMF/OVMF_CODE.fd" "$OVMF/OVMF_VARS.fd" "$OVMF/OVMF_CODE.secboot.fd" "$OVMF/OVMF_VARS.ms.fd" small
describe() {
    qemu-img convert -O qcow2 "$OVMF/$2" "large/$1-code"
    qemu-img convert -O qcow2 "$OVMF/$3" "large/$1-variables"
    cat >"large/$1.json" <<END
{"interface-types": ["uefi"], "features": [$4], "targets": [{"architecture": "x86_64", "machines": ["pc-q35-*"]}],
 "mapping": {"device": "flash", "executable": {"filename": "$PWD/large/$1-code", "format": "qcow2"},
             "nvram-template": {"filename": "$PWD/large/$1-variables", "format": "qcow2"}}}
END
}
describe plain OVMF_CODE_4M.fd OVMF_VARS_4M.fd ''
describe secure OVMF_CODE_4M.secboot.fd OVMF_VARS_4M.ms.fd '"enrolled-keys", "requires-smm", "secure-boot"'
export BLIXARD_ACCELERATOR=tcg

step "each QEMU passes the test of a host"
for qemu in "$QEMU_5" "$QEMU_7" "$QEMU_10" "$QEMU_NEWEST"; do
    BLIXARD_QEMU="$qemu/qemu-system-x86_64" "$PROGRAM" doctor --test >doctor.log || true
    grep -q '^ok  *resume' doctor.log
done

step "a guest moves between 10.0 and the newest QEMU"
start_with 1 "$QEMU_10" small
start_with 2 "$QEMU_NEWEST" large
blixard volume create data --size 8M
run_db 16M --screen --node 2 --volume data
blixard vm set db --unset node
await_boot
blixard vm exec db 'echo volume >/dev/sda; sync'
has_no_warning
for node in 1 2 1; do move_to $node; has_no_warning; done

step "a suspended guest outlasts an upgrade of QEMU, and gets the time without hwclock"
blixard vm exec db 'rm /bin/hwclock'
turn_clock_back
blixard vm suspend db
kill_node 1
start_with 1 "$QEMU_NEWEST" small
blixard vm resume db
has_continued
has_no_warning
kill_node 1
start_with 1 "$QEMU_10" small

step "an older QEMU gets the guest only after a restart; then it moves between 5.2, 7.2 and 10.0"
start_with 3 "$QEMU_7" none
start_with 4 "$QEMU_5" none
must_print "has QEMU 7.2, which lacks the guest's machine type" vm migrate db --to 3
blixard vm restart db
await_boot
for node in 3 4 3 1; do move_to $node; done

step "a guest with HA has the time after a pause for its lease"
blixard vm set db --ha
soon prints '^HA  *active' vm status db
turn_clock_back
others=$(cat node2.pid node3.pid node4.pid)
# shellcheck disable=SC2086 # One argument for each process.
kill -STOP $others
soon prints '^state  *paused' vm status db
# shellcheck disable=SC2086 # One argument for each process.
kill -CONT $others
soon is_running
has_continued
blixard vm delete db --yes

step "an old QEMU sends all writes of an emulated guest that never empties its TLB"
# This boot sector fills 128 pages with noise. It then stores the number of each round in all of them, after it has found
# that of the last round there. It prints + from time to time, and ! for a wrong number.
fill='fa baf803 b80010 66bb01000000 8ed8 31f6 6669dbcd0d0100 6643 66891c 83c604 75ef 050010 3d0090 75e3 6631db'
count='b80010 8ed8 6685db 7407 66391e0000 751c 67668d4b01 66890e0000 fec4 80fc90 75e1 6643 85db 75d8 b02b ee ebd3'
lost='b021 ee f4'
# shellcheck disable=SC2059 # Only the format turns an octal escape into a byte.
hex() { for byte in $(echo "$*" | tr -d ' ' | fold -w 2); do printf "\\$(printf %o "0x$byte")"; done; }
hex "$fill $count $lost" >counter.raw
truncate -s 510 counter.raw && hex 55aa >>counter.raw && truncate -s 1M counter.raw
blixard image import --name counter counter.raw
blixard vm create counter --image counter --memory 64M --node 3
blixard vm set counter --unset node
soon prints ++ vm logs counter
for move in '3 4' '4 1'; do
    # QEMU sends these pages several times only over a slow link.
    blixard transfer limit --node "${move% *}" --up 1MiB/s
    same "$(blixard vm migrate counter --to "${move#* }" -o json | field mode)" live
    soon prints '++\|!' vm logs counter
    must_print ++ vm logs counter
    blixard transfer limit --node "${move% *}" --up none
done
blixard vm delete counter --yes

step "a UEFI guest keeps its variables on firmware of either size"
# The firmware's shell runs this script, and stores the variable.
printf 'set boots "%%boots%%x"\r\necho counted:%%boots%%:\r\n' >startup.nsh
mformat -C -i shell.raw -T 8192 ::
mcopy -i shell.raw startup.nsh ::
blixard image import --name shell shell.raw
has_variables() { same "$(wc -c <"node$2/vms/$(blixard vm status "$1" -o json | field id)/uefi-vars.fd")" $(($3 << 10)); }
blixard vm create efi --image shell --firmware uefi --memory 256M --node 1
blixard vm set efi --unset node
soon prints counted:x: vm logs efi
must_print 'has no UEFI firmware' vm migrate efi --to 3 --cold
must_print 'firmware of another size' vm migrate efi --to 2
blixard vm stop efi --force
blixard vm migrate efi --to 2
blixard vm start efi
soon prints counted:xx: vm logs efi
has_variables efi 2 528

step "its replica goes to the only host that can run it, which starts it after a failover"
blixard vm stop efi --force
blixard vm set efi --replicas 1
soon prints 'node 1: in sync, has all data' vm status efi
blixard vm failover efi --yes
blixard vm start efi
soon prints counted:xxx: vm logs efi
has_variables efi 1 128
blixard vm stop efi --force

step "Secure Boot keeps its keys"
blixard vm create secure --image shell --secure-boot --memory 256M --node 2
blixard vm set secure --unset node
soon prints 'Security Violation\|No bootable option' vm logs secure
blixard vm stop secure --force
blixard vm migrate secure --to 1
blixard vm start secure
soon prints 'Security Violation\|No bootable option' vm logs secure
has_variables secure 1 128
