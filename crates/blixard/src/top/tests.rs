//! Tests of state and drawing together: keys and updates go in, and the text of the screen comes out.

use blixard_api::{ClusterView, EventView, NodeTransfersView, TransferStatsView};
use blixard_core::{Desired, NodeId, UnixMs, VmId};
use ratatui::layout::Rect;

use super::feed::{Focus, Update};
use super::graphs::tests::history;
use super::*;
use crate::commands::status::tests::cluster;
use crate::commands::vm::text::tests::view;
use crate::failure::Failure;

fn vm(number: u16, phase: &str) -> VmView {
    let mut id = [0; 16];
    id[..2].copy_from_slice(&number.to_be_bytes());
    VmView {
        id: VmId(id),
        name: name(number),
        ..view(phase)
    }
}

fn name(number: u16) -> VmName {
    format!("vm-{number:04}").parse().expect("a good name")
}

fn with_vms(vms: Vec<VmView>) -> Update {
    Update::Cluster(Box::new(cluster(9, &[2])), Some(vms))
}

fn dashboard(vms: u16) -> Dashboard {
    let mut dashboard = Dashboard::new();
    dashboard.update(with_vms(
        (0..vms).map(|number| vm(number, "running")).collect(),
    ));
    dashboard
}

fn event(number: u64, text: &str) -> EventView {
    let kind = "vm started".to_owned();
    let by = "node 1".to_owned();
    let text = text.to_owned();
    EventView {
        failover: None,
        number,
        at: UnixMs(0),
        kind,
        vm: None,
        image: None,
        node: None,
        by,
        text,
        parts: None,
    }
}

fn press(dashboard: &mut Dashboard, keys: &str) -> Vec<Effect> {
    let mut decoder = Decoder::default();
    let keys = decoder
        .decode(keys.as_bytes())
        .into_iter()
        .chain(decoder.take_escape());
    keys.filter_map(|key| dashboard.press(key)).collect()
}

fn screen_of(dashboard: &mut Dashboard, columns: u16, rows: u16) -> String {
    let frame = draw::frame(dashboard, Rect::new(0, 0, columns, rows));
    let line = |cells: &[ratatui::buffer::Cell]| {
        cells.iter().map(|cell| cell.symbol()).collect::<String>()
    };
    frame
        .content
        .chunks(usize::from(columns))
        .map(|cells| line(cells).trim_end().to_owned() + "\n")
        .collect()
}

fn screen(dashboard: &mut Dashboard) -> String {
    screen_of(dashboard, 80, 24)
}

#[track_caller]
fn shows(dashboard: &mut Dashboard, texts: &[&str]) {
    let screen = screen(dashboard);
    for text in texts {
        assert!(screen.contains(text), "no {text:?} in\n{screen}");
    }
}

#[test]
fn the_first_screen_has_the_margin_and_the_vms() {
    let mut dashboard = dashboard(2);
    shows(
        &mut dashboard,
        &[
            "one loss is tolerated",
            "1 unreachable (node 2)",
            "2: 2 running",
            "> vm-0000  running",
        ],
    );
    press(&mut dashboard, "2j");
    shows(
        &mut dashboard,
        &["[2 hosts]", "> 2 ", "unreachable  3m ago"],
    );
}

#[test]
fn the_selection_scrolls_and_stays_on_its_vm() {
    let mut dashboard = dashboard(1000);
    press(&mut dashboard, "Gk");
    shows(&mut dashboard, &["> vm-0998", "999/1000"]);
    dashboard.update(with_vms(
        (500..1000).map(|number| vm(number, "running")).collect(),
    ));
    shows(&mut dashboard, &["> vm-0998", "499/500"]);
    dashboard.update(with_vms(vec![vm(1, "running")]));
    shows(&mut dashboard, &["> vm-0001"]);
}

#[test]
fn quantities_sort_by_value() {
    let mut dashboard = Dashboard::new();
    let sized = |(number, memory_mib)| VmView {
        memory_mib,
        ..vm(number, "running")
    };
    dashboard.update(with_vms(
        [(0, 2048), (1, 512), (2, 10_240)].map(sized).into(),
    ));
    press(&mut dashboard, ">>>>>");
    shows(&mut dashboard, &["MEMORY↑", "> vm-0001"]);
    press(&mut dashboard, "r");
    shows(&mut dashboard, &["MEMORY↓", "> vm-0002"]);
    press(&mut dashboard, ">");
    assert!(
        screen_of(&mut dashboard, 60, 24).contains("DISK↓"),
        "the sort column is not dropped"
    );
}

#[test]
fn numbered_names_sort_by_their_number() {
    let mut dashboard = Dashboard::new();
    let numbered = |number| VmView {
        name: format!("web-{number}").parse().expect("a name"),
        ..vm(number, "running")
    };
    dashboard.update(with_vms(vec![numbered(10), numbered(2)]));
    shows(&mut dashboard, &["> web-2 "]);
}

#[test]
fn a_filter_needs_all_words_and_takes_command_keys_as_text() {
    let mut dashboard = Dashboard::new();
    let mut described = vm(12, "failed");
    described.options.description = "Squid".to_owned();
    dashboard.update(with_vms(vec![
        vm(1, "failed"),
        vm(11, "running"),
        described,
    ]));
    assert_eq!(press(&mut dashboard, "/sqUID FAIL\r"), []);
    shows(&mut dashboard, &["> vm-0012", "1/1 of 3"]);
    press(&mut dashboard, "\x1b");
    shows(&mut dashboard, &["> vm-0012", "3/3"]);
    assert_eq!(press(&mut dashboard, "/failed running\rsxyc"), []);
    shows(&mut dashboard, &["no row matches"]);
}

#[test]
fn a_stop_needs_a_yes_and_keeps_its_vm() {
    let mut dashboard = dashboard(2);
    assert_eq!(press(&mut dashboard, "xnx\r\x1b[200~xys\x1b[201~x"), []);
    dashboard.update(with_vms(vec![vm(1, "running")]));
    shows(
        &mut dashboard,
        &["$ blixard vm stop vm-0000", "Stop VM vm-0000?"],
    );
    assert_eq!(
        press(&mut dashboard, "y"),
        [Effect::Power(name(0), Power::Off)]
    );
}

#[test]
fn the_result_of_an_action_follows_the_vm() {
    let mut dashboard = dashboard(1);
    let second_run = |phase, observed_run| {
        let vm = vm(0, phase);
        VmView {
            desired: Desired {
                run: 2,
                ..vm.desired
            },
            observed_run,
            reason: Some("no room".to_owned()),
            ..vm
        }
    };
    for (phase, result) in [
        ("running", "VM vm-0000 is running on node 2"),
        ("failed", "error: VM vm-0000: no room"),
    ] {
        dashboard.update(with_vms(vec![vm(0, "stopped")]));
        assert_eq!(
            press(&mut dashboard, "s"),
            [Effect::Power(name(0), Power::On)]
        );
        dashboard.await_result(&second_run("stopped", 1));
        shows(&mut dashboard, &["$ blixard vm start vm-0000\naccepted"]);
        dashboard.update(with_vms(vec![second_run(phase, 2)]));
        shows(
            &mut dashboard,
            &[&format!("$ blixard vm start vm-0000\n{result}")],
        );
    }
    dashboard.report_error(
        "blixard vm stop a".to_owned(),
        &Failure::usage("no").next_step("ask").into(),
    );
    shows(
        &mut dashboard,
        &["$ blixard vm stop a\nerror: no; next: ask"],
    );
}

#[test]
fn vms_of_a_lost_node_are_unknown() {
    let mut dashboard = dashboard(0);
    let unknown_since = Some(blixard_core::UnixMs(
        crate::support::output::now().0 - 190_000,
    ));
    dashboard.update(with_vms(vec![
        vm(0, "running"),
        VmView {
            unknown_since,
            ..vm(1, "running")
        },
    ]));
    shows(
        &mut dashboard,
        &["2: 1 running, 1 unknown", "vm-0001  unknown", "running 3m"],
    );
}

#[test]
fn notices_come_and_go_and_the_data_stays() {
    let mut dashboard = dashboard(1);
    dashboard.update(Update::Disconnected("timed out".to_owned()));
    shows(
        &mut dashboard,
        &[
            "Not connected",
            "timed out",
            "quorum  unknown",
            "1: 1 unknown",
            "vm-0000",
        ],
    );
    dashboard.update(Update::Cluster(
        Box::new(ClusterView {
            leader: None,
            ..cluster(3, &[])
        }),
        None,
    ));
    shows(
        &mut dashboard,
        &["No leader: guests with HA pause", "1: 1 running", "vm-0000"],
    );
    dashboard.update(Update::Cluster(Box::new(cluster(3, &[])), None));
    assert_eq!(dashboard.notice(), None);
}

#[test]
fn new_events_come_first_unless_the_user_reads_older_ones() {
    let mut dashboard = dashboard(0);
    press(&mut dashboard, "4");
    for number in 1..=2 {
        dashboard.update(Update::Events(Ok(vec![event(
            number,
            &format!("event {number}"),
        )])));
        shows(
            &mut dashboard,
            &[&format!(
                "> 1970-01-01T00:00:00Z  vm started  event {number}"
            )],
        );
    }
    press(&mut dashboard, "j");
    dashboard.update(Update::Events(Ok(vec![event(3, "event 3")])));
    shows(
        &mut dashboard,
        &["> 1970-01-01T00:00:00Z  vm started  event 1"],
    );
    dashboard.update(Update::Events(Ok((4..3000)
        .map(|number| event(number, "more"))
        .collect())));
    shows(&mut dashboard, &["/1000\n"]);
}

#[test]
fn transfers_are_read_only_while_they_are_shown() {
    let mut dashboard = dashboard(0);
    assert_eq!(dashboard.focus(), Focus::None);
    press(&mut dashboard, "3");
    assert_eq!(dashboard.focus(), Focus::Transfers);
    let silent = Some("it is down".to_owned());
    let stats = TransferStatsView::default();
    let view = NodeTransfersView {
        node: NodeId(3),
        silent,
        transfers: vec![],
        stats,
    };
    dashboard.update(Update::Transfers(Ok(vec![view])));
    shows(&mut dashboard, &["> 3 ", "it is down"]);
}

#[test]
fn graphs_belong_to_the_selected_row() {
    let mut dashboard = dashboard(2);
    let answer = |dashboard: &mut Dashboard, history| {
        screen(dashboard);
        let Focus::History(graphed) = dashboard.focus() else {
            panic!("no figures are read")
        };
        dashboard.update(Update::History(graphed, history));
    };
    answer(&mut dashboard, Ok(history(&[(30, 1000), (0, 250)])));
    shows(
        &mut dashboard,
        &[
            "VM vm-0000, last 1h",
            "cpu 25 %",
            "memory 128 MiB",
            "0 to 256 MiB",
            "█",
        ],
    );
    press(&mut dashboard, "j");
    assert!(
        !screen(&mut dashboard).contains("cpu 25 %"),
        "the figures of another vm"
    );
    answer(&mut dashboard, Err("it is down".to_owned()));
    shows(&mut dashboard, &["VM vm-0001", "no figures: it is down"]);
    press(&mut dashboard, "2tt");
    answer(&mut dashboard, Ok(history(&[(0, 250)])));
    shows(&mut dashboard, &["node 1, last 2d", "net 3 KiB/s"]);
    press(&mut dashboard, "t");
    assert_eq!(dashboard.focus(), Focus::None);
}

#[test]
fn every_screen_fits_any_size_and_escapes_control_characters() {
    let hostile = "a\x1b[2J\u{202e}日本語\r\n".repeat(20);
    for keys in [
        "1", "\r", "?G", "x", "c", "/日本", "2", "2\r", "3", "4", "4\r",
    ] {
        let mut dashboard = Dashboard::new();
        let mut cluster = ClusterView {
            margin: hostile.clone(),
            ..cluster(3, &[])
        };
        cluster.nodes[0].version.clone_from(&hostile);
        let vms = vec![VmView {
            reason: Some(hostile.clone()),
            ..vm(0, &hostile)
        }];
        dashboard.update(Update::Cluster(Box::new(cluster), Some(vms)));
        dashboard.update(Update::Events(Ok(vec![event(1, &hostile)])));
        dashboard.report("blixard".to_owned(), Progress::Failed, &hostile);
        press(&mut dashboard, keys);
        dashboard.update(Update::Transfers(Err(hostile.clone())));
        if let Some(graphed) = dashboard.graphed() {
            dashboard.update(Update::History(graphed, Err(hostile.clone())));
        }
        shows(&mut dashboard, &["quorum  a\\u{1b}[2J\\u{202e}"]);
        dashboard.update(Update::Disconnected(hostile.clone()));
        for (columns, rows) in [(1, 1), (39, 30), (40, 12), (41, 13), (80, 24), (200, 60)] {
            let screen = screen_of(&mut dashboard, columns, rows);
            // Ratatui drops a control character, and leaves the rest of its sequence.
            assert!(
                !screen.contains(['\x1b', '\r', '\u{202e}']) && !screen.contains("a[2J"),
                "{keys:?}\n{screen}"
            );
        }
    }
}
