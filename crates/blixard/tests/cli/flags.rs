//! Help texts, and errors for wrong command lines.

use crate::test_node::{CommandResult, Exit, TestEnv, command};

/// Valid id of a client.
const KEY: &str = "1f0c9d2e4b8a37d5a8e0b1c2d3e4f5061728394a5b6c7d8e9fa0b1c2d3e4f506";

fn help(path: &[&str]) -> String {
    let output = command(path).arg("--help").output().unwrap();
    let ran = CommandResult::of(output).succeeds();
    assert!(ran.stderr.is_empty(), "{ran:?}");
    ran.stdout
}

/// Returns the commands that the help of a group lists.
fn verbs(help: &str) -> Vec<String> {
    let body = help.split_once("\nUsage:").unwrap().1;
    let body = body.split("\nOptions:").next().unwrap();
    let lines = body.split("\nArguments:").next().unwrap().lines();
    let verbs = lines.filter(|line| line.starts_with("  ") && !line.starts_with("   "));
    verbs
        .filter_map(|line| line.split_whitespace().next())
        .map(str::to_owned)
        .filter(|verb| verb != "help")
        .collect()
}

#[test]
fn every_command_shows_examples() {
    let mut seen = Vec::new();
    let mut groups = vec![Vec::new()];
    while let Some(group) = groups.pop() {
        let text = help(&group.iter().map(String::as_str).collect::<Vec<_>>());
        let inner = verbs(&text);
        if inner.is_empty() || group.is_empty() {
            let examples = text
                .split("Examples:\n")
                .nth(1)
                .unwrap_or_else(|| panic!("{group:?} has no examples"));
            assert!(
                examples.contains(&format!("blixard {}", group.join(" "))),
                "{group:?}: {examples}"
            );
        }
        if inner.is_empty() {
            seen.push(group.join(" "));
        }
        groups.extend(
            inner
                .into_iter()
                .map(|verb| [group.clone(), vec![verb]].concat()),
        );
    }
    seen.sort();
    let expected = "acme delete|acme list|acme set|acme show|\
                    api openapi|api proxy|apply|backup attach|backup attachments|backup create|backup delete|\
                    backup detach|backup extract|backup list|\
                    backup restore|backup show|backup target add|backup target delete|backup target export-key|\
                    backup target list|backup target set|backup target show|backup verify|catalog follow|catalog list|\
                    catalog publish|catalog pull|catalog show|catalog unfollow|catalog withdraw|client create|\
                    client grant|client id|client list|client revoke|client show|cluster discover|cluster dns-record|\
                    cluster join|cluster leave|cluster log|cluster rebalance|cluster recover|\
                    cluster rotate-logins|cluster set|cluster status|cluster token create|cluster token list|\
                    cluster token revoke|cluster token show|cluster transfer-leader|cluster upgrade|\
                    cluster voters|cluster what-if|completions|config show|context add|context delete|\
                    context list|context show|context use|device add|device list|device remove|device show|\
                    doc create|doc delete|doc export|doc get|doc join|\
                    doc leave|doc list|doc set|doc share|doc show|doc watch|doctor|\
                    domain delete|domain list|domain renew|domain set|domain show|events|export|fetch|\
                    host add|host cordon|host drain|host init|host label|host list|host remove|host show|\
                    host uncordon|\
                    image cache|image delete|image explain|image export|image fetch|image gc|image import|\
                    image list|image outdated|image pin|image search|image show|image unpin|image verify|inventory|\
                    login|logs export|net check|net connect|net create|net delete|net explain|net list|net restart|\
                    net show|net subnet|node|notify add|notify delete|notify list|notify show|notify test|\
                    operation cancel|operation list|operation show|operation wait|peer list|peer ping|peer show|\
                    peer trace|policy add|policy delete|policy list|policy set|policy show|\
                    pool add|pool list|pool remove|pool show|\
                    project create|project delete|project list|project set|project show|\
                    provider install|relay|run|share delete|share list|share show|ssh-config|sso allow|\
                    sso delete|sso list|sso set|sso show|sso unset|top|transfer cancel|\
                    transfer limit|transfer list|transfer pause|transfer resume|transfer stats|transfer watch|\
                    trash delete|trash empty|trash list|trash restore|trash show|ui|version|vm cancel|\
                    vm cd eject|vm cd insert|vm clone|vm console|vm cp|vm create|vm delete|vm exec|vm explain|\
                    vm export-disk|vm failover|vm forward|vm import|vm list|vm logs|vm migrate|vm recover|vm rename|\
                    vm restart|vm resume|vm screen|vm set|vm show|vm snapshot create|vm snapshot delete|\
                    vm snapshot list|vm snapshot restore|vm snapshot show|vm ssh|vm start|vm stop|vm suspend|\
                    volume attach|volume create|volume delete|volume detach|volume failover|volume list|\
                    volume move|volume set|volume show";
    assert_eq!(seen.join("|"), expected);
}

#[test]
fn the_examples_are_valid_commands() {
    for group in [
        "",
        "cluster status",
        "cluster set",
        "cluster leave",
        "cluster transfer-leader",
        "host remove",
        "cluster recover",
        "cluster what-if",
        "host drain",
        "host list",
        "host show",
        "cluster rebalance",
        "vm migrate",
        "net create",
        "net delete",
        "net explain",
        "net list",
        "net restart",
        "cluster token create",
        "client grant",
        "client revoke",
        "cluster rotate-logins",
        "backup create",
        "backup delete",
        "backup restore",
        "backup verify",
        "backup target add",
        "backup target list",
        "backup target set",
        "backup target delete",
        "operation cancel",
        "operation list",
        "operation show",
        "operation wait",
        "vm clone",
        "vm export-disk",
        "vm failover",
        "vm recover",
        "pool add",
        "device add",
        "volume move",
        "volume attach",
        "volume create",
        "volume delete",
        "volume detach",
        "volume failover",
        "volume list",
        "volume set",
        "volume show",
        "vm snapshot create",
        "vm snapshot delete",
        "vm snapshot list",
        "vm snapshot restore",
        "client list",
        "cluster log",
        "client id",
        "vm create",
        "vm start",
        "vm stop",
        "vm restart",
        "vm delete",
        "vm logs",
        "doc create",
        "doc list",
        "doc show",
        "doc get",
        "doc set",
        "doc delete",
        "doc watch",
        "doc export",
        "doc share",
        "doc join",
        "doc leave",
        "catalog publish",
        "catalog withdraw",
        "catalog follow",
        "catalog list",
        "catalog pull",
        "catalog unfollow",
        "image import",
        "image export",
        "config show",
        "context add",
        "context use",
    ] {
        let path: Vec<&str> = group.split_whitespace().collect();
        let text = help(&path);
        for line in text
            .split("Examples:\n")
            .nth(1)
            .unwrap()
            .lines()
            .take_while(|line| !line.is_empty())
        {
            // Two spaces separate the command from its explanation. Lines that need a shell are skipped.
            let example = line.trim().split("  ").next().unwrap();
            if example.contains(['|', '$', '\'', '"', '>', '=']) {
                continue;
            }
            let words: Vec<&str> = example.split_whitespace().skip(1).collect();
            // With an invalid address, a well-formed command fails only when it looks for its node or files.
            let mut arguments = words.clone();
            let ignores_node_address = matches!(
                words.first(),
                Some(&("client" | "completions" | "config" | "context"))
            );
            if !ignores_node_address && !words.contains(&"--addr") {
                arguments.extend(["--addr", "nowhere"]);
            }
            let env = TestEnv::new();
            let ran = env.run(&arguments);
            assert!(!ran.stderr.contains("Usage:"), "{example}: {ran:?}");
        }
    }
}

#[test]
fn the_exit_codes_are_documented() {
    let text = help(&[]);
    let codes = text.split("Exit codes:\n").nth(1).unwrap();
    let listed: Vec<u8> = codes
        .lines()
        .filter_map(|line| line.split_whitespace().next()?.parse().ok())
        .collect();
    assert_eq!(
        listed,
        [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 130, 255]
    );
    assert!(!text.contains("guard"), "guards are internal");
}

#[test]
fn errors_about_values_show_a_valid_one() {
    let env = TestEnv::new();
    let node = ["node", "--id", "1"];
    let create = ["vm", "create", "web", "--image", "tiny"];
    let cases: &[(&[&str], &str, &str, &str)] = &[
        (&["node"], "--id", "0", "1 or higher"),
        (&["node"], "--id", "one", "1 or higher"),
        (&node, "--bind", "7001", "0.0.0.0:7001"),
        (&node, "--bind", "127.0.0.1:65000", "HTTP port"),
        (&node, "--peers", "10.0.0.1", "10.0.0.1:7001"),
        (&node, "--join", "hello", "begins with `blixard`"),
        (&node, "--join", "blixardabcdefg", "copy it again"),
        (&node, "--label", "zone", "zone=home"),
        (&node, "--label", "zone=a,b", "comma"),
        (
            &node,
            "--relay",
            "relay.example.org",
            "https://relay.example.org",
        ),
        (&node, "--hypervisor", "xen", "qemu"),
        (&node, "--log-format", "xml", "json"),
        (&node, "--config", "missing.toml", "missing.toml"),
        (&node, "--addr", "127.0.0.1:1", "does not use --addr"),
        (&["config", "show"], "--id", "0", "1 or higher"),
        (
            &["cluster", "status"],
            "-o",
            "xml",
            "table, json, yaml, name",
        ),
        (&["cluster", "status"], "--addr", "here", "HOST:PORT"),
        (&["cluster", "voters"], "--count", "many", "invalid"),
        (&["cluster", "set"], "--copies", "0", "0 is not in 1.."),
        (&["cluster", "remove"], "0", "--force", "1 or higher"),
        (&["cluster", "grant", KEY], "--role", "root", "operator"),
        (
            &["cluster", "grant", "ada"],
            "--role",
            "viewer",
            "64 hexadecimal digits",
        ),
        (&["cluster", "token", "create"], "--ttl", "60", "30s"),
        (
            &["cluster", "token", "create"],
            "--ttl",
            "0s",
            "longer than 0s",
        ),
        (&["cluster", "token", "create"], "--uses", "-1", "-1"),
        (
            &["cluster", "token", "revoke"],
            "xyz",
            "-ojson",
            "16 hexadecimal digits",
        ),
        (&["image", "import", "d.raw"], "--name", "Upper", "a-z"),
        (
            &["image", "import", "d.raw"],
            "--kernel",
            "vmlinuz",
            "cannot be used with",
        ),
        (
            &["image", "import", "d.raw", "--name", "d"],
            "--initrd",
            "i",
            "DISKFILE",
        ),
        (
            &["image", "import", "d.raw", "--name", "d"],
            "--root",
            "r",
            "DISKFILE",
        ),
        (
            &["image", "import", "d.raw", "--name", "d"],
            "--cmdline",
            "c",
            "DISKFILE",
        ),
        (
            &["image", "import", "--kernel", "-", "--name", "d"],
            "--initrd",
            "-",
            "only one",
        ),
        (
            &["image", "export", "d", "-o", "x"],
            "--part",
            "tail",
            "kernel",
        ),
        (&create, "--vcpus", "0", "1..=240"),
        (&create, "--vcpus", "241", "1..=240"),
        (&create, "--memory", "256", "512M"),
        (&create, "--memory", "1Gbit", "512M"),
        (&create, "--disk", "0G", "at least 1M"),
        (&create, "--node", "0", "1 or higher"),
        (&create, "--require", "zone", "zone=home"),
        (&create, "--strategy", "random", "spread"),
        (&create, "--publish", "80", "HOST_PORT:GUEST_PORT"),
        (&create, "--publish", "0:80", "HOST_PORT:GUEST_PORT"),
        (&create, "--publish", "80:80/sctp", "/tcp|/udp"),
        (&create, "--restart", "sometimes", "on-failure:3"),
        (&create, "--timeout", "5", "5m"),
        (
            &["vm", "create", "a_b", "--image", "tiny"],
            "--vcpus",
            "1",
            "a vm name",
        ),
        (
            &["vm", "stop", "web", "--force"],
            "--timeout",
            "1s",
            "cannot be used with",
        ),
        (
            &["vm", "start", "web", "--no-wait"],
            "--timeout",
            "1s",
            "cannot be used with",
        ),
        (&["vm", "logs", "web"], "--tail", "all", "invalid digit"),
    ];
    for (before, flag, value, expected_text) in cases {
        let arguments = [before, &[*flag, *value][..]].concat();
        let ran = env.run(&arguments);
        assert!(ran.has_exit(Exit::Usage), "{arguments:?}: {ran:?}");
        assert!(
            ran.stdout.is_empty() && ran.stderr.contains(expected_text),
            "{arguments:?}: {expected_text:?} is missing: {ran:?}"
        );
    }
}

#[test]
fn missing_arguments_are_named() {
    let env = TestEnv::new();
    for (arguments, expected_text) in [
        (&["cluster", "set"][..], "--copies"),
        (&["cluster", "grant", KEY], "--role"),
        (&["image", "import", "--name", "d"], "DISKFILE"),
        (&["image", "export", "d"], "<FILE>"),
        (&["vm", "create", "web"], "--image"),
        (&["vm", "stop"], "NAME"),
        (&["vm", "dance", "web"], "dance"),
        (&["cluster", "status"], "--addr"),
    ] {
        let ran = env.run(arguments).ends_with(Exit::Usage);
        assert!(
            ran.stderr.contains(expected_text),
            "{arguments:?}: {expected_text:?} is missing: {ran:?}"
        );
    }
}

#[test]
fn files_are_checked_before_a_node_is_contacted() {
    let env = TestEnv::new();
    let key = env.write("id", "-----BEGIN OPENSSH PRIVATE KEY-----\n");
    let large = env.write("large", "x".repeat(70 << 10));
    let create = [
        "vm",
        "create",
        "web",
        "--image",
        "tiny",
        "--addr",
        "127.0.0.1:1",
    ];
    let run = |arguments: &[&str]| env.run(&[&create[..], arguments].concat());
    assert!(
        run(&["--ssh-key", &key])
            .ends_with(Exit::Usage)
            .stderr
            .contains("id.pub")
    );
    assert!(
        run(&["--user-data", &large])
            .ends_with(Exit::Failure)
            .stderr
            .contains("64 KiB")
    );
    assert!(
        run(&["--user-data", "missing"])
            .ends_with(Exit::Failure)
            .stderr
            .contains("missing")
    );
    let import = |file: &str| {
        env.run(&[
            "image",
            "import",
            "--name",
            "d",
            file,
            "--addr",
            "127.0.0.1:1",
        ])
        .ends_with(Exit::Failure)
    };
    assert!(
        import("missing.raw")
            .stderr
            .contains("open missing.raw: No such file")
    );
    assert!(import(".").stderr.contains("directory"));
}

#[test]
fn common_aliases_work_and_similar_commands_are_suggested() {
    let ran = |words: &[&str]| CommandResult::of(command(words).output().unwrap());
    for (short, long) in [
        (["vm", "ls"], ["vm", "list"]),
        (["vm", "rm"], ["vm", "delete"]),
        (["image", "rm"], ["image", "delete"]),
    ] {
        assert_eq!(help(&short), help(&long));
    }
    let status = ran(&["status"]).ends_with(Exit::Usage);
    assert!(
        status
            .stderr
            .contains("tip: there is `blixard cluster status`\n"),
        "{status:?}"
    );
    let pin = ran(&["vm", "pin"]).ends_with(Exit::Usage);
    assert!(
        pin.stderr.contains("there is `blixard image pin`"),
        "{pin:?}"
    );
    for (typed, harmful) in [("destroy", "'restart'"), ("set", "'stop'")] {
        let unknown = ran(&["vm", typed, "web"]).ends_with(Exit::Usage);
        assert!(!unknown.stderr.contains(harmful), "{unknown:?}");
    }
    // For a simple typing error, the program suggests the similar command.
    let slip = ran(&["vm", "lst"]).ends_with(Exit::Usage);
    assert!(
        slip.stderr.contains("'list'") && !slip.stderr.contains("there is"),
        "{slip:?}"
    );
}
