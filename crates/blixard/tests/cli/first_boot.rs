//! User data and ssh keys in the forms in which people have them, and what a vm gets of them.

use serde_json::{Value, json};

use crate::test_node::{CommandResult, Exit, Node, TestEnv};

const CREATE: [&str; 5] = ["vm", "create", "web", "--image", "tiny"];

fn with_image(env: &TestEnv) -> Node {
    let node = env.node();
    env.run(&["image", "import", "--name", "tiny", &env.disk("d.raw", 0)])
        .succeeds();
    node
}

/// Returns the first-boot data that the driver got for the vm, and deletes the vm.
fn take_seed(env: &TestEnv, created: CommandResult) -> Value {
    created.succeeds();
    let stored = env.shell("cat data/vms/*/spec.json").json();
    env.run(&["vm", "delete", "web"]).succeeds();
    stored["seed"].clone()
}

fn create(env: &TestEnv, flag: &str, value: &str) -> CommandResult {
    env.run(&[&CREATE[..], &[flag, value]].concat())
}

#[test]
fn user_data_arrives_as_utf_8_text() {
    let env = TestEnv::new();
    let _node = with_image(&env);
    let text = "#!/bin/sh\necho grüße\n";
    env.write("plain", text);
    for filter in [
        r"{ printf '\357\273\277'; sed 's/$/\r/'; }",
        "iconv -f UTF-8 -t UTF-16",
        "iconv -f UTF-8 -t LATIN1",
        "gzip",
        "base64",
        "gzip | base64 -w 20",
    ] {
        env.shell(&format!("cat plain | {filter} >in"));
        assert_eq!(
            take_seed(&env, create(&env, "--user-data", "in"))["user_data"],
            text,
            "{filter}"
        );
    }
    env.write("in", "packages: [git]\n");
    create(&env, "--user-data", "in").ends_with(Exit::Usage);
    assert_eq!(
        take_seed(&env, create(&env, "--user-data=in", "--no-check"))["user_data"],
        "packages: [git]\n"
    );
    env.shell("yes '#!' | head -c 10M | gzip >in");
    assert!(
        create(&env, "--user-data", "in")
            .ends_with(Exit::Failure)
            .stderr
            .contains("64 KiB")
    );
}

#[test]
fn public_keys_arrive_as_lines_of_authorized_keys() {
    let env = TestEnv::new();
    let _node = with_image(&env);
    let [a, b, c] = ["ed25519", "ecdsa", "rsa"].map(|kind| {
        env.shell(&format!(
            "ssh-keygen -q -t {kind} -N '' -C '' -f {kind}; cat {kind}.pub"
        ))
        .stdout
        .trim()
        .to_owned()
    });
    let keys = |value: &str| take_seed(&env, create(&env, "--ssh-key", value))["ssh_keys"].clone();
    assert_eq!(keys(&format!("{a}\n{b}")), json!([a, b]));
    let restricted = format!("command=\"echo a b\",no-pty {c} ada");
    env.write(
        "ssh-keys of ada",
        format!("\u{feff}# laptop\r\n{a}\r\n\r\n{restricted}\r\n"),
    );
    assert_eq!(keys("ssh-keys of ada"), json!([a, restricted]));
    env.shell("{ ssh-keygen -e -f rsa.pub; cat ecdsa.pub; } | iconv -f UTF-8 -t UTF-16 >exported");
    assert_eq!(keys("exported"), json!([c, b]));
    let socket = env.path("socket");
    let agent = env
        .shell("ssh-agent -s -a socket >agent.sh; . ./agent.sh >/dev/null; ssh-add ed25519 rsa; echo $SSH_AGENT_PID");
    let created = env
        .command(&CREATE)
        .args(["--ssh-key", "agent"])
        .env("SSH_AUTH_SOCK", socket)
        .output();
    env.shell(&format!("kill {}", agent.stdout));
    assert_eq!(
        take_seed(&env, CommandResult::of(created.unwrap()))["ssh_keys"],
        json!([a, c])
    );
}

#[test]
fn private_and_truncated_keys_are_refused_and_not_shown() {
    let env = TestEnv::new();
    let private = env
        .shell("ssh-keygen -q -t ed25519 -N '' -f key; base64 key >encoded; cat key")
        .stdout;
    env.shell("{ cat key.pub; cut -c 1-76 key.pub; } >cut; echo 'PuTTY-User-Key-File-3: ssh-rsa' >key.ppk; : >empty");
    for (flag, value, reason) in [
        ("--ssh-key", private.as_str(), "private key"),
        ("--ssh-key", "key.ppk", "private key"),
        (
            "--ssh-key",
            "cut",
            "line 2 of cut is not a whole public key",
        ),
        ("--ssh-key", "empty", "no key"),
        ("--user-data", "key", "private key"),
        ("--user-data", "encoded", "private key"),
    ] {
        let refused = create(&env, flag, value).ends_with(Exit::Usage);
        assert!(refused.stderr.contains(reason), "{refused:?}");
        assert!(
            private.lines().all(|line| !refused.stderr.contains(line)),
            "{refused:?}"
        );
    }
}
