//! Tests of changes to a running guest under QEMU: its size, its disk, its ports, its tunnels and its clock.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixStream;

use blixard_hypervisor::control::{GuestControl, RunControl};
use blixard_hypervisor::{Disk, GuestError, Launch, TunnelEnd, VmDriver};
use serde_json::Value;

use crate::Case;
use crate::bench::{Bench, QemuBench, READY, WAIT_TIMEOUT, await_log, eventually, raw_image};
use crate::qemu::{tcp, type_line};

/// Guest agent for the test guest, which has none. It always reports one CPU and 1280 MiB. Like the agent of QEMU 7.2
/// without `hwclock`, it cannot set the time.
const AGENT: &str = r#"exec 3<> "$(ls /dev/vport*)"
while true; do
    read -r request <&3 || { usleep 50000; continue; }
    case "$request" in
        *guest-sync-delimited*) answer=${request##*:}; answer=${answer%??} ;;
        *guest-network-get-interfaces*) answer='[{"ip-addresses": [{"ip-address": "10.0.2.15"}]}]' ;;
        *guest-get-vcpus*) answer='[{"logical-id": 0, "online": true}]' ;;
        *guest-get-memory-blocks*) answer='[{"phys-index": 0, "online": true}]' ;;
        *guest-get-memory-block-info*) answer='{"size": 1342177280}' ;;
        *guest-get-time*) answer=$(date +%s)000000000; year=$(date +%Y) ;;
        *guest-exec*/bin/date*) seconds=${request##*@}; date -s "@${seconds%%[!0-9]*}"; [ "$year" != 2001 ] || echo :stepped; answer='{}' ;;
        *) echo '{"error": {"desc": "unknown command"}}' >&3; continue ;;
    esac
    echo "{\"return\": $answer}" >&3
done
"#;

pub(crate) fn cases() -> Vec<Case> {
    let name = "qemu::a_running_guest_is_changed_and_its_records_follow";
    vec![(
        name.to_owned(),
        Box::new(|| is_changed_and_its_records_follow(&QemuBench::new())),
    )]
}

fn is_changed_and_its_records_follow(bench: &QemuBench) {
    let driver = bench.driver();
    let script = bench.scratch().join("agent");
    std::fs::write(&script, AGENT).unwrap();
    let mut launch = bench.responsive();
    launch.memory_mib = 1024;
    launch.screen = true;
    launch
        .disks
        .push(Disk::new(Some(raw_image(script)), Some(1 << 20)));
    driver.start(&launch).unwrap();

    let vm = &launch.vm;
    let path = |file: &str| bench.root().join(vm).join(file);
    let record =
        |file| serde_json::from_slice::<Value>(&std::fs::read(path(file)).unwrap()).unwrap();
    let at_start = record("machine.json");
    assert!(
        at_start["machine_type"]
            .as_str()
            .unwrap()
            .starts_with("pc-q35-"),
        "{at_start}"
    );
    await_log(&driver, vm, READY);
    assert_eq!(driver.guest_facts(vm).unwrap(), None);
    a_slow_switchover_is_cancelled_with_its_reason(&driver, vm, launch.epoch);

    let start_agent = format!(
        "head -c {} /dev/vda > /agent; sh /agent & echo ':'started",
        AGENT.len()
    );
    type_line(&driver, vm, &start_agent, ":started");
    eventually("the guest to grow", || driver.grow(vm, 1, 1280).ok());
    let facts = eventually("the guest's facts", || driver.guest_facts(vm).ok()?);
    assert_eq!(
        (facts.memory_mib, facts.addresses),
        (1280, vec![[10, 0, 2, 15].into()])
    );
    let grown = record("machine.json");
    assert_eq!(
        (&grown["memory_mib"], &grown["dimms"][0]["bytes"]),
        (&1024.into(), &(256 << 20).into()),
        "{grown}"
    );

    // The port is free when checked. No other program on this host is expected to take it before QEMU does.
    let port = TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .port();
    driver.adjust(vm, &[tcp(port)], Some(2 << 20)).unwrap();
    TcpStream::connect(("127.0.0.1", port)).unwrap();
    let wait_for_size =
        "until grep -qx 4096 /sys/block/vda/size; do usleep 50000; done; echo ':'grown";
    type_line(&driver, vm, wait_for_size, ":grown");
    tunnels_reach_the_guest(&driver, vm);
    continues_with_the_right_time(bench, &driver, launch.clone());

    // A release without machine records writes such a plan, and leaves the record of an earlier run in the folder.
    let mut plan = record("plan.json");
    plan.as_object_mut()
        .unwrap()
        .remove("has_machine_record")
        .unwrap();
    std::fs::write(path("plan.json"), plan.to_string()).unwrap();
    std::fs::write(path("machine.json"), at_start.to_string()).unwrap();
    let mut spec = record("spec.json");
    spec["memory_mib"] = 1024.into();
    std::fs::write(path("spec.json"), spec.to_string()).unwrap();
    eventually("the guest of an older release to grow", || {
        driver.grow(vm, 1, 1280).ok()
    });
    assert_eq!(record("machine.json"), at_start);

    // This is the folder just before the guard records the guest's end. Release 0.1.0 never has the socket.
    std::fs::remove_file(path("monitor.sock")).unwrap();
    assert!(matches!(
        driver.tunnel(vm, TunnelEnd::Port(80)),
        Err(GuestError::NotRunning)
    ));
    plan.as_object_mut().unwrap().remove("sockets").unwrap();
    std::fs::write(path("plan.json"), plan.to_string()).unwrap();
    assert!(matches!(
        driver.tunnel(vm, TunnelEnd::Port(80)),
        Err(GuestError::NeedsRestart(_))
    ));
}

fn a_slow_switchover_is_cancelled_with_its_reason(driver: &dyn VmDriver, vm: &str, epoch: u64) {
    let migrator = driver.migrator();
    let (_, guest) = migrator.describe(vm).unwrap();
    let mut stream = migrator.send(vm, &guest).unwrap();
    std::thread::spawn(move || std::io::copy(&mut stream, &mut std::io::sink()));

    let refusal = eventually("the end of the pause", || migrator.departure(vm).err());
    let reason = refusal.to_string();
    assert!(
        reason.starts_with("the switchover has taken more than 5 s"),
        "{reason}"
    );
    migrator.stay(vm, epoch).unwrap();
    type_line(driver, vm, "echo ':'stayed", ":stayed");
}

fn continues_with_the_right_time(bench: &QemuBench, driver: &dyn VmDriver, mut launch: Launch) {
    let vm = &launch.vm;
    let migrator = driver.migrator();
    std::os::unix::fs::symlink("/dev/full", bench.root().join(vm).join("memory.img")).unwrap();
    let refusal = migrator.suspend(vm).unwrap_err().to_string();
    assert!(refusal.contains("No space left"), "{refusal}");

    // This stands for a long suspension.
    type_line(driver, vm, "date -s @1000000000; echo ':'behind", ":behind");
    migrator.suspend(vm).unwrap();
    launch.resumes_run = Some(launch.run);
    launch.run += 1;
    let now_s = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    driver.start(&launch).unwrap();
    // The saved state of the serial port replaces a key that is typed while the guest is loaded.
    await_log(driver, vm, ":stepped");
    let check = format!("[ $(date +%s) -ge {now_s} ] && echo ':'right");
    type_line(driver, vm, &check, ":right");
}

fn tunnels_reach_the_guest(driver: &dyn VmDriver, vm: &str) {
    let mut greeting = [0; 4];
    let mut screen = UnixStream::from(driver.tunnel(vm, TunnelEnd::Screen).unwrap());
    screen.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    screen.read_exact(&mut greeting).unwrap();
    assert_eq!(&greeting, b"RFB ");

    eventually("an answer of the guest's web server", || {
        let mut stream = TcpStream::from(driver.tunnel(vm, TunnelEnd::Port(80)).unwrap());
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").ok()?;
        stream.read_exact(&mut greeting).ok()
    });
    assert_eq!(&greeting, b"HTTP");
}
