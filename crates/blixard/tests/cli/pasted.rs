//! Times, tickets and settings, as people type and paste them.

use std::time::SystemTime;

use crate::test_node::{CommandResult, Exit, TestEnv, eventually, free_address};

/// Zones far east and west of UTC, in a form that needs no database.
const ZONES: [&str; 2] = ["EAST-9:30", "WEST8"];

#[test]
fn times_are_local_unless_they_have_an_offset() {
    let env = TestEnv::new();
    let before = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() - 60;
    let _node = env.node();
    let date = |zone: &str, seconds: u64, form: &str| {
        env.shell(&format!("TZ={zone} LC_ALL=C date -d @{seconds} '{form}'"))
            .stdout
            .trim()
            .to_owned()
    };
    let run = |zone: &str, arguments: &[&str]| {
        CommandResult::of(env.command(arguments).env("TZ", zone).output().unwrap())
    };
    let logs = |zone: &str, since: &str| {
        run(zone, &["logs", "--grep", "registry=", "--since", since]).succeeds()
    };
    eventually("the line", || {
        logs("UTC0", "-1h").stdout.contains(" ready ").then_some(())
    });

    for zone in ZONES {
        for form in ["-Iseconds", "-R", "+%F %H:%M"] {
            assert!(
                logs(zone, &date(zone, before, form))
                    .stdout
                    .contains(" ready "),
                "{zone} {form}"
            );
            let later = logs(zone, &date(zone, before + 1800, form));
            assert!(
                later.stdout.is_empty() && later.stderr.contains("in the future"),
                "{zone} {form}: {later:?}"
            );
        }

        let create = |seconds| {
            run(
                zone,
                &[
                    "cluster",
                    "token",
                    "create",
                    "--ttl",
                    &date(zone, seconds, "+%F %T"),
                ],
            )
        };
        create(before + 1800).succeeds();
        assert!(
            create(before)
                .ends_with(Exit::Usage)
                .stderr
                .contains("that time has passed")
        );
    }

    // In this zone, 02:30 occurs twice on the first day, and not at all on the second.
    for (local, utc) in [
        ("2099-10-25 02:30", "2099-10-25T00:30:00Z"),
        ("2099-03-29 02:30", "2099-03-29T01:30:00Z"),
    ] {
        let note = logs("CET-1CEST,M3.5.0,M10.5.0/3", local).stderr;
        assert!(note.contains(utc), "{note}");
    }
}

#[test]
fn tickets_are_taken_with_quotes_and_line_breaks() {
    let env = TestEnv::new();
    let _node = env.node();
    let pasted = |ran: CommandResult| {
        let (begin, end) = ran.stdout.trim().split_at(72);
        [
            format!("\"{begin}{end}\""),
            format!("> {begin}\r\n> {end}\r\n"),
        ]
    };

    for ticket in pasted(env.run(&["cluster", "token", "create"]).succeeds()) {
        env.run(&["vm", "list", "--addr", &ticket]).succeeds();
        let shown = env.run(&["config", "show", "--join", &ticket]).succeeds();
        assert!(shown.stdout.contains("a ticket for cluster "), "{shown:?}");
    }

    let file = env.write("note.txt", "shared");
    for ticket in pasted(env.run(&["share", &file]).succeeds()) {
        env.run(&["fetch", &ticket, "-o", "fetched.txt", "--force"])
            .succeeds();
        assert_eq!(
            std::fs::read_to_string(env.path("fetched.txt")).unwrap(),
            "shared"
        );
    }
}

#[test]
fn a_character_from_a_web_page_is_named_in_the_error_about_a_setting() {
    let env = TestEnv::new();
    for (line, cause) in [
        (
            "bind\u{a0}= '127.0.0.1:7001'",
            "line 2: column 5 has a no-break space (U+00A0)",
        ),
        (
            "bind =\u{a0}'127.0.0.1:7001'",
            "line 2: column 7 has a no-break space (U+00A0)",
        ),
        (
            "bind = \u{201c}127.0.0.1:7001\u{201d}",
            "line 2: column 8 has a typographic quote (U+201C)",
        ),
        (
            "\u{200b}witness = true",
            "line 2: column 1 has an invisible character (U+200B)",
        ),
        ("qemu = 'a\u{a0}b' c", "line 2: unexpected"),
    ] {
        let file = env.write("node.toml", format!("id = 1\n{line}\n"));
        for command in [
            &["node"][..],
            &["config", "show"],
            &["cluster", "join"],
            &["doctor"],
        ] {
            let ran = env
                .run(&[command, &["--config", &file]].concat())
                .ends_with(Exit::Usage);
            assert!(ran.stderr.contains(cause), "{ran:?}");
        }
    }
}

#[test]
fn a_wrong_value_that_only_the_start_finds_has_the_exit_code_of_wrong_settings() {
    let env = TestEnv::new();
    for (setting, cause) in [
        ("join = 'blixardabc'", "copy it again"),
        ("cluster.voters = 0", "0 voters"),
    ] {
        let file = env.write("node.toml", setting);
        let address = free_address();
        let ran = env.run(&[
            "node",
            "--config",
            &file,
            "--bind",
            &address,
            "--data-dir",
            "data",
            "--hypervisor",
            "fake",
        ]);
        assert!(
            ran.ends_with(Exit::Usage).stderr.contains(cause),
            "{setting}"
        );
    }
}
