//! What the users of Docker take for granted: the data of `VOLUME`, its flags, and the time of a stop.

use serde_json::json;

use crate::container_settings::Bench;
use crate::program::Exit;

/// After its signal, the workload needs as many seconds as `/tmp/seconds` says.
const WORKLOAD: &str = r#"trap 'sleep $(cat /tmp/seconds); echo finished; exit' USR1
while :; do sleep 0.2; done"#;

fn create(bench: &Bench, flags: &str) -> String {
    let line = format!(
        "vm create db --image @/app-1 --memory 256M {flags} --entrypoint /.blixard/bin/sh -- -c"
    );
    bench.run_with(&line, &[WORKLOAD]).succeeds().stderr.clone()
}

#[test]
fn the_data_of_a_declared_volume_outlasts_an_update() {
    let bench = Bench::with_volumes(1, &json!({ "/srv/data/": {}, "/sys/fs/cgroup": {} }));
    let notes = create(&bench, "--user app --stop-signal USR1");
    assert!(
        notes.contains("volume db-data of 8G keeps /srv/data"),
        "{notes}"
    );
    bench.exec("echo 0 >/tmp/seconds; echo row >/data/rows");
    bench.run("vm stop db").succeeds();

    // Without its mount, the folder would be on the root disk.
    bench.run("vm set db --unset mounts").succeeds();
    let refusal = bench
        .run("vm set db --image @/app-2")
        .ends_with(Exit::Conflict)
        .stderr;
    assert!(
        refusal.contains("data in /srv/data is on the root disk"),
        "{refusal}"
    );
    let notes = bench
        .run("volume attach db-data db")
        .succeeds()
        .stderr
        .clone();
    assert!(notes.contains("does not mount volume db-data"), "{notes}");

    // Only a start moves the content of a folder to a new volume.
    bench.run("vm set db -v db-data:/srv/data:ro").succeeds();
    let refusal = bench
        .run("vm set db --image @/app-2")
        .ends_with(Exit::Conflict)
        .stderr;
    assert!(refusal.contains("has not started since"), "{refusal}");
    bench.run("vm start db").succeeds();
    bench
        .run("vm set db --no-healthcheck --image @/app-2")
        .succeeds();
    let line = "cat /version /data/rows; touch /data/new 2>/dev/null || echo read-only";
    assert_eq!(bench.exec(line), "two\nrow\nread-only\n");
}

#[test]
fn the_flags_of_docker_work_and_a_stop_keeps_its_time() {
    let bench = Bench::start_nodes(1);
    let flags = "--privileged --init --sysctl net.ipv4.ip_forward=1 --hostname inner --add-host nas:192.0.2.9 --tmpfs /cache \
        -w /srv --stop-signal SIGUSR1 --restart unless-stopped --health-start-period 1";
    create(&bench, flags);
    // The check of the image needs another user, and would have ten minutes.
    bench.has_health("unhealthy");

    let facts = "cd /proc; cat 1/comm sys/net/ipv4/ip_forward sys/vm/max_map_count sys/kernel/hostname; grep nas /etc/hosts
        grep -c nameserver /etc/resolv.conf
        df -m / | awk 'NR == 2 { print ($4 > 4000) }'; stat -f -c %T /cache
        for kind in wireguard bridge; do ip link add $kind type $kind && echo $kind; done; [ -c /dev/net/tun ] && echo tun";
    assert_eq!(
        bench.exec(facts),
        "tini-static\n1\n1048576\ninner\n192.0.2.9 nas\n1\n1\ntmpfs\nwireguard\nbridge\ntun\n"
    );
    let as_user = bench.run_with("vm exec -u app db --", &["echo $(id -u) $PWD"]);
    assert_eq!(as_user.succeeds().stdout, "70 /srv\n");

    // The next boot works only with the scripts of the host.
    bench.exec(
        "echo 14 >/tmp/seconds; mknod /dev/root b $(tr : ' ' </sys/block/vda/dev) && mount /dev/root /cache &&
        echo 'config() { echo broken; }' >>/cache/usr/libexec/config",
    );
    bench.run("vm stop db --grace 2m").succeeds();
    assert!(bench.cluster.vm_log(1, "db").contains("finished"));
    assert!(
        !bench
            .run("vm show db")
            .succeeds()
            .stdout
            .contains("forced off")
    );

    bench
        .run("vm set db --stop-timeout 1 --read-only")
        .succeeds();
    bench.run("vm start db").succeeds();
    assert_eq!(
        bench.exec("touch /new 2>/dev/null || echo read-only"),
        "read-only\n"
    );
    bench.run("vm stop db").succeeds();
    let shown = bench.run("vm show db").succeeds().stdout.clone();
    assert!(
        shown.contains("did not shut down within 1000 ms"),
        "{shown}"
    );
    // Init has killed the workload, and not the guard the whole guest.
    assert!(
        bench
            .cluster
            .vm_log(1, "db")
            .contains("did not stop in time")
    );
}

#[test]
fn an_update_that_fails_goes_back_to_the_old_image_and_data() {
    let bench = Bench::start_nodes(1);
    // The second version damages the data, and fails.
    let workload = "trap exit TERM; grep -q one /version || { echo broken >/data/rows; exit 3; }; while :; do sleep 0.2; done";
    let line = "vm create db --image @/app-1 --memory 256M -v data:/data --no-healthcheck --entrypoint /.blixard/bin/sh -- -c";
    bench.run_with(line, &[workload]).succeeds();
    bench.exec("echo row >/data/rows");
    assert_eq!(bench.run("image outdated -o name").succeeds().stdout, "");

    let failure = bench
        .run("vm set db --image @/app-2 --rollback -e KEPT=new")
        .ends_with(Exit::WaitFailed)
        .stderr;
    assert!(
        failure.contains("is back on its old image") && failure.contains("code 3"),
        "{failure}"
    );
    assert_eq!(
        bench.exec("cat /version /data/rows; echo $KEPT"),
        "one\nrow\nkept\n"
    );

    // After the return of its old root disk, the VM has other content than its reference.
    bench.run("vm stop db").succeeds();
    bench.run("vm set db --image @/app-2").succeeds();
    bench.run("trash restore db --yes").succeeds();
    assert_eq!(
        bench.run("image outdated -o name").succeeds().stdout,
        "db\n"
    );

    let again = bench
        .run("vm set db --image @/app-1 --new-runtime")
        .succeeds()
        .stderr
        .clone();
    assert!(again.contains("has the present runtime"), "{again}");
    assert_eq!(bench.run("image outdated -o name").succeeds().stdout, "");
}
