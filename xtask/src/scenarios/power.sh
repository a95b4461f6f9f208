# Cuts the power of a host while it writes a replica, takes over a VM, and restores a snapshot.
: || { . prelude.sh; . disks.sh; . nodes.sh; . power_host.sh; } # Never runs: see .shellcheckrc.

current=second
# Prints the snapshot whose content both disks have. The other nodes may not have found the host again yet.
content() {
    soon export_disks >>export.log 2>&1
    qemu-img convert disk.qcow2 disk.raw
    qemu-img convert volume.qcow2 volume.raw
    grep -lxF "$(cat disk.raw volume.raw | md5sum)" first.sums second.sums | cut -d . -f 1
}
choose_target() { if [ "$current" = first ]; then target=second; else target=first; fi; }
# Checks that the disks have the earlier content or the target's, and the target's once the node has committed to it.
check_content() {
    found=$(content)
    case $moment in
    applied | replaced | confirmed) same "$found" "$target" ;;
    *) [ "$found" = "$current" ] || same "$found" "$target" ;;
    esac
    echo "cut at $moment, between $current and $target: $found"
    current=$found
}
fail_over_to() {
    blixard vm failover db --yes >/dev/null
    same "$(blixard vm status db -o json | field node)" "$1"
}

step "a replica has one instant of both disks after a power loss, and the confirmed one"
journal='/data/vms/replicas/journals/*'
for moment in partial ready ready applying applied confirmed; do
    soon status_has 'node 3: in sync, has all data'
    # A complete journal counts before it is applied. The cut must not take it for that of the next point.
    same "$(on_host "while [ -e $journal.ready ]; do $pause; done; echo applied")" applied
    choose_target
    blixard vm snapshot restore db $target --yes >/dev/null
    case $moment in
    confirmed) soon status_has 'node 3: in sync, has all data' && cut_power_after true ;;
    applying) cut_power_after "$(until_exists "$journal.ready"); until pidof qemu-system-x86_64; do usleep 50000; done >/dev/null; sleep 1" ;;
    applied) cut_power_after "$(until_exists "$journal.ready"); while [ -e $journal.ready ]; do $pause; done" ;;
    *) cut_power_after "$(until_exists "$journal.$moment")" ;;
    esac

    # Without its source, the replica has only what was on its disk.
    kill_node 2
    power_on
    # A slow host may have fallen behind before the cut, and only a copy from its source ends that state.
    soon status_has 'node 3: \(in sync\|lagging\)'
    fail_over_to 3
    check_content
    start 2
    soon status_has 'node 2: in sync, has all data'
    fail_over_to 2
done

step "a failover outlasts a power loss"
soon status_has 'node 3: in sync, has all data'
fail_over_to 3
cut_power_after true
power_on
same "$(content)" "$current"
blixard vm set db --replicas 0

step "a restore replaces both disks or none"
for moment in restored.qcow2 restore.json restore.json replaced replaced confirmed; do
    choose_target
    if [ $moment = confirmed ]; then
        blixard vm snapshot restore db $target --yes >/dev/null
        cut_power_after true
    else
        blixard vm snapshot restore db $target --yes --no-wait >/dev/null &
        cut_power_after "$(until_exists "/data/vms/$id/$moment")"
    fi
    power_on
    await_jobs
    check_content
done
