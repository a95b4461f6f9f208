//! Faults that `blixard doctor` must find.

use blixard_lab::Firewall;
use serde_json::Value;

use crate::cluster::{Cluster, Plan};
use crate::full_disk::SmallDisk;
use crate::program::{CommandResult, DOCTOR_FOUND_FAILURE, as_text, with_own_mounts};

/// Returns the severity and text of the finding about a subject.
pub(crate) fn finding_about(ran: &CommandResult, about: &str) -> (String, String) {
    let reports = ran.json();
    let findings = reports[0]["findings"].as_array().unwrap();
    let finding = findings.iter().find(|finding| finding["about"] == about);
    let finding = finding.unwrap_or_else(|| panic!("no finding about {about}: {reports}"));
    assert_eq!(
        finding["advice"].is_null(),
        finding["severity"] == "ok",
        "{finding}"
    );
    let text = |field: &str| finding[field].as_str().unwrap().to_owned();
    (text("severity"), text("says"))
}

#[test]
fn a_missing_qemu_is_reported() {
    let cluster = Cluster::start(Plan {
        environment: &[("BLIXARD_QEMU", "/opt/no/qemu")],
        ..Plan::qemu(1)
    });
    let ran = cluster.run(1, &["doctor", "-o", "json"]);
    let expected = (
        "warning".into(),
        "no guest can start here: there is no /opt/no/qemu on this host".into(),
    );
    assert_eq!(finding_about(&ran, "qemu"), expected);
    assert!(!ran.stdout.contains("guests are emulated"), "{ran:?}");
}

#[test]
fn paths_are_shown_and_blocked_udp_is_reported() {
    let cluster = Cluster::in_lab(Plan::fake(3));
    let ping = cluster.run(3, &["peer", "ping", "1", "-n", "2"]).succeeds();
    assert_eq!(
        ping.stdout.matches("node 1 answered within").count(),
        2,
        "{ping:?}"
    );
    assert!(
        ping.stdout.contains("direct v4 at 198.18.") && ping.stderr.contains("2 of 2 answered"),
        "{ping:?}"
    );
    let trace = cluster.run(3, &["peer", "trace", "1"]).succeeds().stdout;
    assert!(
        trace.contains("node 1") && trace.contains("no relay and no other host"),
        "{trace}"
    );
    let paths = cluster
        .ask(3, &["peer", "path", "2", "--node", "1"])
        .unwrap();
    assert!(
        paths["node"] == 1 && paths["paths"][0]["is_used"] == true,
        "{paths}"
    );
    let net = cluster.run(3, &["net", "check", "-o", "json"]).succeeds();
    assert_eq!(finding_about(&net, "udp").0, "ok");

    cluster.set_firewall(3, Firewall::NoUdp);
    let report = cluster.env.path("report.tar");
    let ran = cluster
        .run(3, &["doctor", "-o", "json", "--bundle", as_text(&report)])
        .ends_with(DOCTOR_FOUND_FAILURE);
    let (severity, text) = finding_about(&ran, "udp");
    assert!(
        severity == "failure" && text.contains("UDP is blocked: 2 hosts answer at their TCP ports"),
        "{text}"
    );
    assert_eq!(finding_about(&ran, "quorum").0, "failure");
    let report = String::from_utf8(std::fs::read(report).unwrap()).unwrap();
    let nodes = cluster.status(1).unwrap()["nodes"].clone();
    for key in nodes
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|node: &Value| node["endpoint_id"].as_str())
    {
        assert!(
            report.contains(&key[..8]) && !report.contains(key),
            "the report contains a complete key"
        );
    }
}

#[test]
fn full_disk_and_unusable_kvm_are_reported() {
    let mut cluster = Cluster::planned(Plan::fake(1));
    let disk = SmallDisk::mount(&cluster.data_dir(1));
    cluster.spawn(1);
    cluster.wait_ready(1);
    assert_ne!(
        finding_about(&cluster.run(1, &["doctor", "-o", "json"]), "space").0,
        "failure"
    );
    disk.fill(32 << 20);
    let ran = cluster
        .run(1, &["doctor", "-o", "json"])
        .ends_with(DOCTOR_FOUND_FAILURE);
    let (severity, text) = finding_about(&ran, "space");
    assert!(
        severity == "failure" && text.contains("the disk is full"),
        "{text}"
    );

    // Without a node, the command checks the host itself. KVM is hidden from it, even if the host has it.
    cluster.kill(&[1]);
    let doctor = cluster.env.command(&[
        "doctor",
        "-o",
        "json",
        "--data-dir",
        as_text(&cluster.data_dir(1)),
    ]);
    let hide_kvm = "[ ! -e /dev/kvm ] || mount --bind /dev/null /dev/kvm; exec \"$@\"";
    let ran = CommandResult::of(with_own_mounts(hide_kvm, &doctor).output().unwrap())
        .ends_with(DOCTOR_FOUND_FAILURE);
    assert_eq!(finding_about(&ran, "space").0, "failure");
    let (severity, text) = finding_about(&ran, "node");
    assert!(
        severity == "failure" && text.contains("no host answers"),
        "{text}"
    );
    let (severity, text) = finding_about(&ran, "kvm");
    assert!(
        severity == "warning" && text.contains("guests are emulated"),
        "{text}"
    );
}
