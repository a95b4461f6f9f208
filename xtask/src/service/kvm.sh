# Runs as root in an emulated Debian 13 host that has KVM. Its folder has new.deb, a Linux guest with an ssh server and
# QEMU's agent as vmlinuz and initrd, its arguments as cmdline, guest.raw, a disk that writes GUEST-RUNS, and
# the parts of an image in the folder container.
# Node 1 is the packaged service. Node 2 is a copy of the program in /opt, which the user ada runs.
: || . functions.sh # Never runs: see .shellcheckrc.

copy='/opt/my [tools]/blixard'
second=/home/ada/data
# The clock of this host is slow.
wait_seconds_max=120
poll_seconds=0.5

as_ada() {
    setpriv --reuid ada --regid ada --init-groups env -C /home/ada HOME=/home/ada "$@"
}

in_guest() {
    run blixard vm exec web --timeout 2m "$1"
}

qemu_of() {
    field "it['live']['pid']" vm status "$1"
}

# Checks that the Linux guest has not booted again, runs under KVM, and gets the time.
has_continued() {
    in_guest 'cat /proc/sys/kernel/random/boot_id'
    said "$boot"
    must [ "$(field "it['live']['accelerator']" vm status web)" = kvm ]
    eventually clock_is_right
}

clock_is_right() {
    [ "$(($(date +%s) - 2))" -le "$(blixard vm exec web 'date +%s')" ]
}

# Gives this host the two traits of Ubuntu: a program without a profile of its own gets no user namespace, and swtpm
# reaches only the folders of libvirt.
restrict_like_ubuntu() {
    cat >/etc/apparmor.d/restricted <<'END'
abi <abi/4.0>,
profile restricted /**/blixard { capability, file, network, ptrace, signal, unix, }
END
    cat >/etc/apparmor.d/usr.bin.swtpm <<'END'
include <tunables/global>
profile swtpm /usr/bin/swtpm {
  include <abstractions/base>
  include <abstractions/openssl>
  include if exists <local/usr.bin.swtpm>
  /usr/bin/swtpm rm,
  /var/lib/libvirt/swtpm/** rwk,
}
END
    must apparmor_parser -r /etc/apparmor.d/restricted /etc/apparmor.d/usr.bin.swtpm
}

# Linux rewrites its scheduler when the first VM begins, and when the last one ends. Under emulation, another processor
# sometimes runs the half-written code, and the kernel panics. With this VM, that happens once and not for each probe.
hold_an_empty_vm() {
    python3 -S -c 'import fcntl, os, signal; KVM_CREATE_VM = 0xAE01
fcntl.ioctl(os.open("/dev/kvm", os.O_RDWR), KVM_CREATE_VM); signal.pause()' &
}

install_the_service() {
    step "the package brings the profiles for the router and the TPM"
    restrict_like_ubuntu
    install_package new.deb
    # Emulation makes each step of a node some twenty times slower.
    printf '%s\n' 'bind = "127.0.0.1:7001"' 'accelerator = "kvm"' 'capacity.memory_mib = 3072' \
        'raft = { heartbeat_ms = 500, election_min_ms = 3000, election_max_ms = 4000 }' >"$settings"
    # At a boot, udev may not have loaded KVM yet.
    must modprobe --remove kvm_amd
    must systemctl --quiet enable --now blixard
    eventually prints ', KVM' cluster status
    hold_an_empty_vm
    blixard doctor >output || true
    said 'KVM runs guests'
    must_not grep 'has no TPM\|cannot run the router' output

    run blixard image import --name guest guest.raw
    run blixard vm create vault --image guest --memory 64M --tpm
    must_not grep 'runs emulated\|without its private' output
    eventually guest_has_booted vault
    must grep -qx 'swtpm (enforce)' "/proc/$(pidof swtpm)/attr/current"
    must guest_has_limits
    run blixard vm delete vault --yes
    eventually sh -c '! pidof swtpm'
}

test_as_ada() {
    as_ada "$copy" doctor --test --config /dev/null --data-dir $second >output 2>&1 || true
}

join_without_root() {
    step "doctor --test names what a user's own copy lacks, and its advice helps"
    useradd --create-home ada
    install -D /usr/bin/blixard "$copy"
    as_ada env BLIXARD_ACCELERATOR=kvm "$copy" doctor --config /dev/null >output 2>&1 || true
    said 'no guest can start here: KVM is required.*usermod -aG kvm'
    usermod -aG kvm ada
    test_as_ada
    said '^failure  *router'
    # shellcheck disable=SC2016 # The backticks are part of the message.
    sed -n 's/.*save `\([^`]*\)`.*/\1/p' output >/etc/apparmor.d/blixard-local
    must apparmor_parser -r /etc/apparmor.d/blixard-local
    test_as_ada
    said 'has no TPM (swtpm.*Permission denied'
    # shellcheck disable=SC2016 # The backticks are part of the message.
    sed -n 's/.*add `\([^`]*\)`.*/\1/p' output >>/etc/apparmor.d/local/usr.bin.swtpm
    must apparmor_parser -r /etc/apparmor.d/usr.bin.swtpm
    test_as_ada
    said 'KVM runs guests'
    said '^ok  *resume'
    must_not grep '^failure\|has no TPM' output

    install -o ada "$settings" /home/ada/blixard.toml
    # shellcheck disable=SC2016 # The inner shell expands it.
    as_ada sh -c 'echo $$ >second.pid; exec "$@"' sh "$copy" node --config blixard.toml --data-dir $second --bind 127.0.0.1:7002 \
        --join "$(blixard cluster token create)" >second.log 2>&1 &
    eventually prints '^2 .*, KVM' cluster status
}

run_a_container() {
    step "a container formats its volume, and moves to the node without root"
    run blixard image import --name app --kernel container/kernel --initrd container/initrd --root container/root \
        --cmdline "$(cat container/cmdline)"
    run blixard volume create data --size 64M
    workload='trap "echo got its signal; exit" TERM; until [ -e /end ]; do sleep 1; done; cat /data/note; exit 3'
    run blixard vm create web --image app --memory 256M --disk 512M --node 1 --restart never --volume data:/data -- \
        /.blixard/bin/sh -c "$workload"
    in_guest 'echo kept >/data/note; cat /proc/sys/kernel/random/boot_id'
    boot=$(tail -n 1 output)
    run blixard vm set web --unset node
    run blixard vm migrate web --to 2 -o json
    said '"mode": "live"'
    has_continued

    step "it gets its stop signal, and reports its exit code"
    in_guest 'echo >/end.later'
    run blixard vm stop web
    must prints 'got its signal' vm logs web
    run blixard vm start web
    # The session may end with the workload.
    blixard vm exec web --timeout 2m 'mv /end.later /end' || true
    eventually prints 'exited with code 3' vm status web
    must prints '^kept' vm logs web
    run blixard vm delete web --yes
}

boot_a_microvm() {
    step "a microvm with --cpu cluster has a clock, the processor's defences and vhost-net, and no nesting"
    run blixard image import --name linux --kernel vmlinuz --initrd initrd --cmdline "$(cat cmdline)"
    run blixard vm create small --image linux --memory 256M --cpu cluster --node 2
    run blixard vm exec small --timeout 2m 'cat /proc/cpuinfo; ls /dev/rtc0'
    said ' ibpb '
    must_not grep -w svm output
    run blixard vm status small
    said '^CPU in use .*-v[0-9] .*+ibpb'
    must grep -q '^vhost-' /proc/"$(qemu_of small)"/task/*/comm
}

domain_answers() {
    printf 'GET / HTTP/1.1\r\nHost: small.test\r\nConnection: close\r\n\r\n' |
        openssl s_client -quiet -verify_return_error -CAfile small.pem -servername small.test 127.0.0.1:443 | grep 'hello from small'
}

boot_a_pc() {
    step "a nested guest reaches the guest of the other node by its name"
    run blixard vm create web --image linux --memory 1G --disk 16M --screen --nested --node 1
    in_guest 'grep -qw svm /proc/cpuinfo && wget -qO- http://small.internal && cat /proc/sys/kernel/random/boot_id'
    said 'hello from small'
    boot=$(tail -n 1 output)
    must grep -q '^vhost-' /proc/"$(qemu_of web)"/task/*/comm

    step "the proxy of the packaged service serves the guest of the other node, without privileges"
    run openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=small -addext subjectAltName=DNS:small.test \
        -addext basicConstraints=critical,CA:FALSE -keyout small.key -out small.pem
    run blixard domain set small.test --certificate small.pem --key small.key
    run blixard vm set small --domain small.test@1
    eventually domain_answers
    proxy=$(grep -lsaP '^[^\0]*blixard\0proxy\0' /proc/[0-9]*/cmdline | cut -d/ -f3)
    must [ "$(awk '/^(Uid|CapEff|Seccomp):/ { print $2 }' "/proc/$proxy/status" | xargs)" = '65534 0000000000000000 2' ]
    must systemctl restart blixard
    eventually domain_answers
    must [ -e "/proc/$proxy" ]

    step "a guest reboots"
    blixard vm exec small reboot || true
    # shellcheck disable=SC2016 # The inner shell expands it, at each attempt.
    eventually sh -c '[ "$(blixard vm logs small | grep -ac "blixard-guest: ready")" = 2 ]'
    run blixard vm delete small --yes
}

grow_and_move() {
    step "a guest with added memory and processors moves to the node without root, and back"
    in_guest 'echo first >/dev/vda; sync'
    run blixard vm snapshot create web first
    run blixard vm set web --unset node --vcpus 2 --memory 1152M
    # shellcheck disable=SC2016 # The inner shell expands it, at each attempt.
    eventually sh -c '[ "$(blixard vm exec web "nproc; grep -l online /sys/devices/system/memory/*/state | wc -l" | xargs)" = "2 9" ]'
    for node in 2 1; do
        in_guest "echo before-$node >/dev/vda; sync"
        run blixard vm migrate web --to $node -o json
        said '"mode": "live"'
        has_continued
        in_guest 'taskset 2 dd if=/dev/vda count=1 iflag=direct 2>/dev/null | head -n 1'
        said "before-$node"
    done
}

suspend_and_fail_over() {
    step "a suspended guest gets the time"
    in_guest "date -s @$(($(date +%s) - 600))"
    run blixard vm suspend web
    run blixard vm resume web
    has_continued

    step "a replica takes over, with the snapshot"
    run blixard vm set web --replicas 1
    eventually prints 'node 2: in sync' vm status web
    in_guest 'echo last >/dev/vda; sync'
    run blixard vm stop web --force
    run blixard vm set web --vcpus 1 --memory 256M
    eventually prints 'node 2: in sync, has all data' vm status web
    run blixard vm failover web --yes
    run blixard vm start web
    in_guest 'head -n 1 /dev/vda'
    said last
    run blixard vm export-disk web first.qcow2 --snapshot first
    qemu-img convert first.qcow2 first.raw
    must [ "$(head -n 1 first.raw)" = first ]
    run blixard vm delete web --yes
}

lose_no_flushed_write() {
    step "with --rpo 0, the guest of a lost host comes back with each flushed write"
    grep '^raft' "$settings" >/home/ada/witness.toml
    as_ada "$copy" node --config witness.toml --data-dir witness --bind 127.0.0.1:7003 --witness \
        --join "$(blixard cluster token create)" >witness.log 2>&1 &
    eventually sh -c 'cat witness.log; grep -q "is ready" witness.log'
    run blixard vm create web --image linux --memory 256M --disk 16M --node 2
    in_guest true
    run blixard vm set web --unset node --ha --rpo 0
    eventually prints 'node 1: in sync, flushes wait' vm status web
    must [ "$(field "it['live']['accelerator']" vm status web)" = kvm ]

    # shellcheck disable=SC2016 # The guest's shell expands it.
    blixard vm exec web 'count=0; while printf "%511d\n" $((count + 1)) |
        dd of=/dev/vda bs=512 seek=$count iflag=fullblock conv=fsync 2>/dev/null; do
        count=$((count + 1)); echo $count; done' >reported 2>&1 &
    eventually grep -qx 20 reported
    eventually prints 'node 1: in sync, flushes wait' vm status web
    guest=$(qemu_of web)
    must kill -KILL "$(cat /home/ada/second.pid)" "$(cut -d ' ' -f 4 "/proc/$guest/stat")" "$guest"

    eventually prints 'restarts on node 1 with every flushed write' events
    eventually sh -c 'blixard vm status web | grep "^state  *running"'
    # shellcheck disable=SC2016 # The guest's awk reads it.
    in_guest 'head -c 1048576 /dev/vda | awk "\$1 + 0 != NR { exit } { last = NR } END { print last + 0 }"'
    must [ "$(tail -n 1 output)" -ge "$(grep -cx '[0-9]*' reported)" ]
    run blixard vm delete web --yes
}

purge() {
    step "a purge takes back the package's rules, and no others"
    run dpkg --purge blixard
    must [ ! -e /etc/apparmor.d/blixard ]
    must_not grep /usr/share/blixard /etc/apparmor.d/local/usr.bin.swtpm
    must grep -q $second /etc/apparmor.d/local/usr.bin.swtpm
}

eventually [ -c /dev/kvm ]
echo -1 >/proc/sys/kernel/panic
# QEMU changes flags of its first processor from the threads of the others. A guest there can corrupt the host's kernel.
must systemctl set-property system.slice AllowedCPUs=1-2
install_the_service
join_without_root
run_a_container
boot_a_microvm
boot_a_pc
grow_and_move
suspend_and_fail_over
lose_no_flushed_write
purge
step "passed"
systemctl poweroff --force
