//! The dashboard in a terminal. An emulator turns its output into the screen that a user would see.

use crate::program::session::Session;
use crate::test_node::{Exit, TestEnv, terminate};

fn start(env: &TestEnv, address: &str) -> Session {
    let mut command = env.command(&["top", "--addr", address]);
    command.env("TERM", "xterm").env("NO_COLOR", "1");
    Session::start_command(command)
}

#[track_caller]
fn restores_the_terminal(mut top: Session, exit: Exit) {
    top.screen_has("the normal screen", |screen| {
        !screen.alternate_screen() && !screen.hide_cursor() && !screen.bracketed_paste()
    });
    top.ends_with(exit);
}

#[test]
fn the_dashboard_follows_and_changes_the_cluster() {
    let env = TestEnv::new().with_host_numbers();
    let mut node = env.node();
    env.run(&["image", "import", "--name", "tiny", &env.disk("d.raw", 0)])
        .succeeds();
    let mut top = start(&env, &node.address);
    top.shows(&["1 of 1 voters reachable", "no VMs"]);

    env.run(&["vm", "create", "db", "--image", "tiny"])
        .succeeds();
    env.run(&["vm", "create", "web", "--image", "tiny"])
        .succeeds();
    top.shows(&["2: 2 running", "> db "]);
    top.screen_has("no colours", |screen| {
        let cells = (0..24).flat_map(|row| (0..80).map(move |column| (row, column)));
        cells
            .filter_map(|(row, column)| screen.cell(row, column))
            .all(|cell| cell.fgcolor() == vt100::Color::Default)
    });
    top.press(b"/web\rx");
    top.shows(&["$ blixard vm stop web", "Stop VM web?"]);
    top.press(b"y");
    top.shows(&["VM web is stopped on node 1", "1 running, 1 stopped"]);
    assert_eq!(
        env.run(&["vm", "status", "web", "-o", "json"]).json()["phase"],
        "stopped"
    );
    top.press(b"c");
    top.shows(&["$ blixard vm console web", "error: "]);
    top.press(b"s");
    top.shows(&["$ blixard vm start web", "VM web is running on node 1"]);

    top.press(b"l");
    top.shows(&["$ blixard vm logs --follow", "ready"]);
    top.press(b"\x03");
    top.shows(&["it has ended", "> web "]);
    top.press(b"my");
    top.shows(&["$ blixard vm migrate web", "error: "]);

    top.press(b"c");
    top.shows(&["Ctrl-] leaves it", "ready"]);
    top.press(b"quick knock\r");
    top.shows(&["quick knock"]);
    top.press(b"\x1d");
    top.shows(&["you have left the console", "> web "]);
    // The next key after a console that the other end has closed belongs to the dashboard.
    top.press(b"c");
    top.screen_has("the console", |screen| !screen.alternate_screen());
    env.run(&["vm", "stop", "web", "--force"]).succeeds();
    top.shows(&["the console of VM web was closed"]);
    top.press(b"e");
    top.shows(&[
        "$ blixard vm ssh web",
        "error: VM web is stopped; next:",
        "> web ",
    ]);
    top.press(b"d");
    top.shows(&["Delete VM web?"]);
    top.press(b"y");
    top.shows(&["1: 1 running"]);
    top.press(b"4");
    top.shows(&["[4 events]", "vm stopped"]);
    top.press(b"3");
    top.shows(&["no transfers"]);

    top.press(b"2");
    top.shows(&["node 1, last 1h", "0 to 100 %"]);
    top.resize(140, 40);
    top.screen_has("the larger screen", |screen| {
        screen.contents().contains("zone=here")
            && screen.rows(0, 140).nth(39).unwrap().contains("q quit")
    });

    let mut other = start(&env, &node.address);
    other.shows(&["> db "]);
    terminate(&other.child);
    restores_the_terminal(other, Exit::Interrupted);

    node.stop();
    top.shows(&["Not connected; retrying"]);
    top.press(b"1s?");
    top.shows(&["reverse the order"]);
    top.press(b"\x03");
    restores_the_terminal(top, Exit::Success);
}

#[test]
fn the_dashboard_needs_a_terminal() {
    let refused = TestEnv::new()
        .with_host_numbers()
        .run(&["top"])
        .ends_with(Exit::Usage);
    assert!(
        refused.stderr.contains("needs a terminal") && refused.stdout.is_empty(),
        "{refused:?}"
    );
}
