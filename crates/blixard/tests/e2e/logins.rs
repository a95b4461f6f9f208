//! Shells, commands and copies in a real guest with OpenSSH's server and busybox, through a node that does not run it.

use std::process::{Command, Stdio};

use nix::sys::signal::Signal;

use crate::cluster::{Cluster, Plan};
use crate::program::session::Session;
use crate::program::{CommandResult, Exit, PROGRAM, eventually, signal, with_own_mounts};

/// Settings of a user, each of which would break or change a login.
const SSH_CONFIG: &str = "Host *\n  User ada\n  ConnectTimeout 1\n  ProxyJump nowhere.invalid\n  PubkeyAuthentication no\n  \
                          StrictHostKeyChecking yes\n";

/// Lists a tree with everything that a copy must keep. It runs on the host and in the guest.
const DESCRIBE: &str = r#"find . -exec sh -c 'for f; do
    echo "$(printf %s "$f" | od -An -tx1 | tr -d " \n") $(stat -c "%f %Y" "$f") $(readlink "$f")$(test -f "$f" -a ! -h "$f" && md5sum <"$f")"
done' sh {} + | LC_ALL=C sort"#;

struct Guest(Cluster);

impl Guest {
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = self.0.env.command(arguments);
        command.env("BLIXARD_NODE_ADDR", self.0.registry(1));
        // Otherwise ssh would ask for passwords on the terminal of the test.
        command
            .env("SSH_ASKPASS", "false")
            .env("SSH_ASKPASS_REQUIRE", "force");
        command
    }

    fn run(&self, arguments: &[&str]) -> CommandResult {
        CommandResult::of(self.command(arguments).output().unwrap())
    }

    /// Returns the output of a command line in the guest.
    #[track_caller]
    fn output(&self, line: &str) -> String {
        self.run(&["vm", "exec", "web", "--", "sh", "-c", line])
            .succeeds()
            .stdout
    }

    /// Returns a script for this host, in which `$BLIXARD` is the program.
    fn script(&self, script: &str) -> Command {
        let mut shell = self.0.env.command_of("sh", &["-ec", script]);
        shell
            .env("BLIXARD", PROGRAM)
            .env("BLIXARD_NODE_ADDR", self.0.registry(1));
        shell
    }

    #[track_caller]
    fn on_host(&self, script: &str) -> String {
        CommandResult::of(self.script(script).output().unwrap())
            .succeeds()
            .stdout
    }
}

#[test]
fn commands_and_copies_behave_as_their_users_expect() {
    let guest = Guest(Cluster::start(Plan::qemu(2)));
    guest.0.import_guest(2, "initrd-login.gz");
    let run = [
        "run",
        "tiny",
        "--name",
        "web",
        "--memory",
        "256M",
        "--node",
        "2",
        "--",
        "echo a | tr a b",
    ];
    assert_eq!(guest.run(&run).succeeds().stdout, "b\n");

    commands_take_the_usual_forms(&guest);
    signals_reach_the_command(&guest);
    trees_are_copied_exactly(&guest);
    targets_are_found_as_cp_finds_them(&guest);
    the_configuration_of_ssh_changes_nothing(&guest);
    a_rotation_ends_logins_with_the_earlier_secret(&guest);
    failures_name_their_reason(&guest);
}

fn a_rotation_ends_logins_with_the_earlier_secret(guest: &Guest) {
    guest.output("echo '# own line' >>.ssh/authorized_keys");
    guest.on_host(
        "cp state/ssh/*/key earlier; cp state/ssh/*/web.blixard-cert.pub earlier-cert.pub",
    );
    let with_earlier = || guest.run(&["vm", "exec", "--identity", "earlier", "web", "true"]);
    with_earlier().succeeds();

    // A guest that cannot be changed keeps its logins, and is named until the rotation is finished.
    guest.output("mkdir -p .ssh/authorized_keys.new");
    let partial = guest
        .run(&["cluster", "rotate-logins"])
        .ends_with(Exit::Failure);
    assert!(
        partial.stdout.contains("authorized_keys.new") && partial.stderr.contains("--finish"),
        "{partial:?}"
    );
    let is_named = || {
        guest
            .run(&["doctor", "--node", "2"])
            .stdout
            .contains("VM web may still accept logins")
    };
    eventually("the warning of the doctor", || is_named().then_some(()));
    guest.output("rm -r .ssh/authorized_keys.new");

    assert_eq!(
        guest
            .run(&["cluster", "rotate-logins", "--finish", "-o", "name"])
            .succeeds()
            .stdout,
        "web\n"
    );
    assert!(
        with_earlier()
            .ends_with(Exit::NoLogin)
            .stderr
            .contains("refused the login")
    );
    let keys = guest.output("sed 's/ ecdsa[^ ]* [^ ]*//' .ssh/authorized_keys");
    assert_eq!(
        keys,
        "# own line\ncert-authority,from=\"10.0.2.2\" blixard-login-2\n"
    );
    eventually("the end of the warning", || (!is_named()).then_some(()));
}

fn commands_take_the_usual_forms(guest: &Guest) {
    let output = |arguments: &[&str]| guest.run(&[&["vm"], arguments].concat()).succeeds().stdout;
    assert_eq!(output(&["ssh", "web", "--", "echo a b | wc -w"]), "2\n");
    assert_eq!(
        output(&["ssh", "web", "uname", "-n", "&&", "echo", "$HOME"]),
        "web\n/root\n"
    );
    assert_eq!(
        output(&["ssh", "web", "--", "printf", "[%s]", "a b", "$HOME"]),
        "[a b][$HOME]"
    );
    assert_eq!(
        output(&["exec", "-it", "web", "test -t 0 && echo yes"]),
        "yes\r\n"
    );
    let as_other = [
        "exec",
        "-u",
        "sshd",
        "-w",
        "/tmp",
        "-e",
        "A=it's $1",
        "web",
        r#"echo "$(id -un) $PWD $A""#,
    ];
    assert_eq!(output(&as_other), "sshd /tmp it's $1\n");
    let loop_with_input = r#"echo kept | { "$BLIXARD" vm exec -n web cat; tr k K; }"#;
    assert_eq!(guest.on_host(loop_with_input), "Kept\n");

    for (line, code) in [("kill -KILL $$", 137), ("exit 255", 255)] {
        assert_eq!(
            guest
                .run(&["vm", "exec", "web", line])
                .ends_with(code)
                .stderr
                .replace(WAITING, ""),
            ""
        );
    }

    let mut shell = Session::start_command(guest.command(&["vm", "ssh", "web"]));
    shell.becomes_raw();
    shell.press(b"echo $((6 * 7))x; exit 3\r");
    shell.sees("42x");
    shell.ends_with(3);
}

/// Note of a command that has to wait on a busy host.
const WAITING: &str =
    "waiting for the ssh server of VM web; `blixard vm logs -f web` shows its boot\n";

fn signals_reach_the_command(guest: &Guest) {
    let start = |line: &str| {
        let mut session = Session::start_command(guest.command(&["vm", "exec", "web", line]));
        session.sees("started");
        session
    };
    start("sleep 777 | (echo started; cat)").ends_when_interrupted();

    let mut cleaning = start("trap 'echo cleaned; exit 7' TERM; (echo started; sleep 777) & wait");
    signal(&cleaning.child, Signal::SIGTERM);
    cleaning.sees("cleaned");
    cleaning.ends_with(7);

    let mut stubborn =
        start("trap 'echo ignored' INT; (trap '' INT; echo started; sleep 777) & wait; wait");
    signal(&stubborn.child, Signal::SIGINT);
    stubborn.sees("ignored");
    eventually("the end after a second Ctrl-C", || {
        signal(&stubborn.child, Signal::SIGINT);
        stubborn.child.try_wait().unwrap()
    });
    eventually("the end of all commands", || {
        (!guest.output("ps").contains("777")).then_some(())
    });
}

fn trees_are_copied_exactly(guest: &Guest) {
    guest.on_host(
        r#"echo secret >outside; mkdir -p site/v1 site/empty site/locked; cd site
        head -c 300000 /dev/urandom >v1/large; head -c 65536 /dev/urandom >v1/even; : >v1/none
        for name in '-rf' '*' 'a b' 'a:b' 'back\slash' "$(printf 'two\nlines')" "$(printf 'caf\351')" "$(printf '%0255d' 0)"; do
            echo "$name" >"./$name"
        done
        ln -s v1 current; ln -s ../outside out; ln -s nowhere dangling; ln -s . loop
        echo x >locked/file; chmod 400 locked/file; chmod 555 locked; chmod 1777 empty; chmod 751 v1/large
        find . -exec touch -h -d @1000000000 {} +"#,
    );
    let original = guest.on_host(&format!("cd site; {DESCRIBE}"));
    assert_eq!(original.lines().count(), 20, "{original}");

    // The second copy replaces everything.
    for _ in 0..2 {
        guest
            .run(&["vm", "cp", "-r", "site", "web:/tmp"])
            .succeeds();
    }
    assert_eq!(guest.output(&format!("cd /tmp/site; {DESCRIBE}")), original);
    guest
        .run(&["vm", "cp", "web:/tmp/site", "web:/tmp/twin"])
        .succeeds();
    guest.run(&["vm", "cp", "web:/tmp/twin", "back"]).succeeds();
    assert_eq!(guest.on_host(&format!("cd back; {DESCRIBE}")), original);

    // Links in the target lead nowhere, special files are named, and the other files arrive.
    guest.output(
        "mkdir -p /tmp/new/current; cd /tmp/new; echo x | tee out current/planted tool; chmod 4755 tool; mkfifo pipe",
    );
    let errors = guest
        .run(&["vm", "cp", "web:/tmp/new/.", "back"])
        .ends_with(Exit::Failure)
        .stderr;
    assert!(
        errors.contains("current: it is a link") && errors.contains("skipped web:/tmp/new/./pipe"),
        "{errors}"
    );
    let after = guest.on_host("cat outside back/out; ls back/v1; stat -c %a back/tool");
    assert_eq!(after, "secret\nx\neven\nlarge\nnone\n755\n");
}

fn targets_are_found_as_cp_finds_them(guest: &Guest) {
    guest.0.env.write("backup-12:30.tar", "archive\n");
    guest
        .run(&["vm", "cp", "backup-12:30.tar", "site/out", "web:"])
        .succeeds();
    guest
        .run(&["vm", "cp", "web:~/back*.t[a-z]r", "found"])
        .succeeds();
    assert_eq!(guest.on_host("cat found"), "archive\n");
    assert_eq!(
        guest
            .run(&["vm", "cp", "web:/proc/sys/kernel/hostname", "/dev/stdout"])
            .succeeds()
            .stdout,
        "web\n"
    );
    assert!(
        guest
            .run(&["vm", "cp", "backup-13:30.tar", "web:"])
            .ends_with(Exit::NotFound)
            .stderr
            .contains("./PATH")
    );
    assert!(
        guest
            .run(&["vm", "cp", "found", "web:/none/"])
            .ends_with(Exit::Failure)
            .stderr
            .contains("is no folder")
    );

    // A full disk leaves the earlier file, and nothing else.
    guest.output(
        "mkdir /small; mount -t tmpfs -o size=64k tmpfs /small; echo earlier >/small/large",
    );
    assert!(
        guest
            .run(&["vm", "cp", "site/v1/large", "web:/small"])
            .ends_with(Exit::Failure)
            .stderr
            .contains("may be full")
    );
    assert_eq!(
        guest.output("cat /root/out /small/large; ls -A /small"),
        "secret\nearlier\nlarge\n"
    );
}

fn the_configuration_of_ssh_changes_nothing(guest: &Guest) {
    // ssh finds the home folder without the environment, so the settings take the place of those of the system.
    guest.0.env.write(
        "harmful",
        format!("{SSH_CONFIG}  RemoteCommand false\n  RequestTTY force\n"),
    );
    let own = guest
        .script(r#""$BLIXARD" vm exec web id -un; "$BLIXARD" vm cp web:/root/out copy; cat copy"#);
    let mut own = with_own_mounts(
        r#"mount --bind harmful /etc/ssh/ssh_config && exec "$@""#,
        &own,
    );
    let own = own
        .current_dir(guest.0.env.path(""))
        .stdin(Stdio::null())
        .output()
        .unwrap();
    assert_eq!(CommandResult::of(own).succeeds().stdout, "root\nsecret\n");

    // The program moves after the configuration was printed, as in an upgrade.
    guest.0.env.write("ssh_config", SSH_CONFIG);
    let plain = r#"mkdir "old one" new; ln -s "$BLIXARD" "old one/blixard"
        "old one/blixard" ssh-config >>ssh_config; "old one/blixard" ssh-config >>ssh_config
        grep -c -e '^Host \*' -e 'User ada' ssh_config
        mv "old one/blixard" new
        env -u BLIXARD_NODE_ADDR PATH="$PWD/new:$PATH" ssh -n -F ssh_config web.blixard id -un"#;
    assert_eq!(guest.on_host(plain), "3\nroot\n");
}

fn failures_name_their_reason(guest: &Guest) {
    guest.on_host("ssh-keygen -q -t ecdsa -N '' -f own");
    let refused = guest
        .run(&["vm", "ssh", "-i", "own", "ada@web", "true"])
        .ends_with(Exit::NoLogin)
        .stderr;
    assert!(
        refused.contains("refused the login as ada") && refused.contains("--identity"),
        "{refused}"
    );

    let mut running = Session::start_command(guest.command(&[
        "vm",
        "exec",
        "web",
        "rm -r .ssh; echo started; sleep 777",
    ]));
    running.sees("started");
    let refused = guest
        .run(&["vm", "cp", "found", "web:"])
        .ends_with(Exit::NoLogin)
        .stderr;
    assert!(
        refused.contains("refused the login as root") && refused.contains("vm console web"),
        "{refused}"
    );

    guest.run(&["vm", "stop", "web", "--force"]).succeeds();
    running.sees("lost the connection to VM web");
    running.ends_with(Exit::NoLogin);
}

/// Returns a disk whose boot code writes a line to the serial port, and then halts.
fn halting_disk() -> Vec<u8> {
    let mut disk = vec![0xfa, 0xba, 0xf8, 0x03]; // cli; mov dx, 0x3f8
    disk.extend(b"\nloading\n".iter().flat_map(|byte| [0xb0, *byte, 0xee])); // mov al, byte; out dx, al
    disk.extend([0xfa, 0xf4, 0xeb, 0xfd]); // cli; stop: hlt; jmp stop
    disk.resize(1 << 20, 0);
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    disk
}

#[test]
fn a_wait_for_a_silent_guest_shows_its_last_lines_and_ends_with_the_vm() {
    let guest = Guest(Cluster::start(Plan::qemu(1)));
    guest.0.env.write("halting.raw", halting_disk());
    guest.run(&["image", "import", "halting.raw"]).succeeds();
    let mut waiting = Session::start_command(guest.command(&["run", "halting", "--memory", "64M"]));
    eventually("the guest's line", || {
        guest
            .0
            .vm_log(1, "halting")
            .contains("loading")
            .then_some(())
    });

    let late = guest
        .run(&["vm", "ssh", "halting", "--timeout", "5s"])
        .ends_with(Exit::NoLogin)
        .stderr;
    assert!(
        late.contains("| loading") && late.contains("blixard vm screen halting"),
        "{late}"
    );
    waiting.sees("waiting for the ssh server");
    waiting.sees("| loading");
    waiting.sees("blixard vm screen halting");

    guest.run(&["vm", "stop", "halting", "--force"]).succeeds();
    waiting.sees("VM halting no longer runs: it is stop");
    waiting.ends_with(Exit::NoLogin);
}
