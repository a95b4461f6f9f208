//! A user who has only a browser, with real guests.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use crate::cluster::{Cluster, Plan};
use crate::guests::{guest_file, kill_guests};
use crate::program::dashboard::{Browser, Dashboard, ENTER};
use crate::program::{as_text, eventually};

/// The keys F11, and Shift-Tab, in WebDriver.
const F11_AND_BACK_TAB: &str = "\u{e03b}\u{e008}\u{e004}\u{e000}";

/// Serves a file once, and returns its URL.
fn publish(content: Vec<u8>) -> String {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/tiny.qcow2", server.local_addr().unwrap());
    std::thread::spawn(move || {
        let (mut client, _) = server.accept().unwrap();
        BufReader::new(&client)
            .lines()
            .find(|line| line.as_ref().unwrap().is_empty());
        write!(
            client,
            "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n",
            content.len()
        )
        .unwrap();
        client.write_all(&content).unwrap();
    });
    url
}

impl Browser {
    /// Opens the shell, and waits until it has a prompt and the keyboard.
    #[track_caller]
    fn open_shell(&self) {
        self.click("Shell");
        self.type_into(".terminal textarea:focus", "");
        self.sees(".terminal", "web:~#");
    }

    /// Types a command, and waits for its output.
    #[track_caller]
    fn shell_prints(&self, command: &str, output: &str) {
        self.type_into(".terminal textarea", &format!("clear; {command}{ENTER}"));
        self.sees(".terminal", output);
    }

    /// Clicks a button of the page, and then the one of its dialog.
    #[track_caller]
    fn confirm(&self, label: &str) {
        self.click(label);
        self.sees("dialog", label);
        self.click(label);
        self.lacks("dialog");
    }

    /// Waits for a notice, and removes all, because they cover buttons.
    #[track_caller]
    fn is_told(&self, text: &str) {
        self.sees("#notices", text);
        self.evaluate("document.getElementById('notices').replaceChildren()")
            .unwrap();
    }
}

#[test]
fn from_an_empty_cluster_to_a_shell_a_snapshot_a_move_and_a_restore() {
    let cluster = Cluster::start(Plan::qemu(2));
    let url = publish(std::fs::read(guest_file("disk-login.qcow2")).unwrap());
    std::fs::create_dir_all(cluster.env.path("config")).unwrap();
    cluster.env.write(
        "config/images.toml",
        format!(
            "[images.tiny]\ndescription = 'test'\nurl = '{url}'\nmemory = '192M'\ndisk = '64M'"
        ),
    );
    let dashboard = Dashboard::start(&mut cluster.env.command(&[
        "ui",
        "--no-open",
        "--addr",
        cluster.address(1),
    ]));
    let browser = Browser::open(&dashboard.link);

    browser.sees("main", "Start here");
    browser.click("Create VM");
    browser.fill("name", "web");
    browser.click("tiny (download: test)");
    browser.sees(
        "dialog code",
        "vm create web --image tiny --vcpus 1 --memory 192M --disk 64M",
    );
    browser.click("Create");
    browser.sees(".terminal", "web:~#");
    browser.is_told("VM web is created");
    the_terminal_has_its_size_and_all_keys(&browser);

    let write = |word| format!("printf {word} | dd of=/dev/vda bs=1M seek=60 conv=fsync");
    let read = "dd if=/dev/vda bs=1M skip=60 count=1 2>/dev/null | head -c 3 | tr a-z A-Z";
    // The variable exists only as long as this shell.
    browser.shell_prints(&format!("KEPT=same; {}", write("old")), "records out");
    browser.click("Snapshots");
    browser.confirm("Take snapshot");
    browser.is_told("has the snapshot");
    browser.open_shell();
    browser.type_into(":focus", &format!("echo ${{KEPT}}X{ENTER}"));
    browser.sees(".terminal", "sameX");
    browser.shell_prints(&format!("{}; {read}", write("new")), "NEW");

    let before = cluster.vm(1, "web").unwrap()["node"].clone();
    browser.click("Migrate");
    browser.sees("dialog", "The guest continues on");
    browser.click("Migrate");
    browser.is_told("VM web is on");
    assert_ne!(cluster.vm(1, "web").unwrap()["node"], before);
    browser.until("a new shell", || match browser.text(".terminal") {
        text if text.contains("web:~#") && !text.contains("NEW") => Ok(()),
        text => Err(text),
    });
    browser.shell_prints(read, "NEW");

    browser.click("Snapshots");
    browser.confirm("Attach");
    browser.is_told("is being attached");
    browser.click("Disks");
    browser.sees("table", "scsi-0QEMU_QEMU_HARDDISK_");
    browser.sees(".badge", "attached");
    browser.confirm("Detach");
    browser.is_told("is being detached");

    browser.click("Snapshots");
    browser.confirm("Restore");
    browser.is_told("has the disks of snapshot");
    browser.open_shell();
    browser.shell_prints(read, "OLD");

    an_encrypted_backup_becomes_a_new_vm(&cluster, &browser);

    browser.click("Details");
    browser.sees(".graphs", "received");
    browser.lacks(".graph.blank");
    assert_eq!(browser.errors(), [""; 0]);
}

fn the_terminal_has_its_size_and_all_keys(browser: &Browser) {
    let rows = browser
        .evaluate("document.querySelector('.lines').children.length")
        .unwrap();
    assert!(rows.as_u64() > Some(30), "{rows} rows");
    browser.shell_prints("echo rows=$(stty size)", &format!("rows={rows} "));
    browser.shell_prints(r"printf '\033(0lqk\033(B\346\227\245\n'", "┌─┐日");
    browser.shell_prints(
        "stty raw; echo ready$?; head -c 8 | xxd -p; stty sane",
        "ready0",
    );
    browser.type_into(".terminal textarea", F11_AND_BACK_TAB);
    browser.sees(".terminal", "1b5b32337e1b5b5a");
}

fn an_encrypted_backup_becomes_a_new_vm(cluster: &Cluster, browser: &Browser) {
    let folder = cluster.env.path("backups");
    std::fs::create_dir(&folder).unwrap();
    browser.click("Backups");
    browser.click("Add target");
    browser.fill("target", "nas");
    browser.fill("location", as_text(&folder));
    browser.type_into("[name=saved]", " ");
    browser.submit();
    browser.is_told("Target nas is added");
    browser.click("Back up now");
    browser.click("Back up");
    browser.is_told("is backed up");

    browser.click("Restore");
    browser.fill("name", "copy");
    browser.submit();
    browser.is_told("VM copy has the disks of the backup");
    assert_eq!(
        cluster.line("backup target list -o json").succeeds().json()[0]["is_encrypted"],
        true
    );
}

#[test]
fn a_vm_of_a_lost_host_comes_back_from_its_backup() {
    let mut cluster = Cluster::with_disk(Plan::qemu(2));
    let folder = cluster.env.path("backups");
    std::fs::create_dir(&folder).unwrap();
    for line in [
        "vm create wiki --image disk --memory 64M --host 2 --net user",
        &format!("backup target add nas {}", as_text(&folder)),
        "vm set wiki --backup nas --every 24h",
        "backup create wiki --target nas",
    ] {
        cluster.line(line).succeeds();
    }
    let words = ["ui", "--no-open", "--addr", cluster.address(1)];
    let dashboard = Dashboard::start(&mut cluster.env.command(&words));
    let browser = Browser::open(&dashboard.link);

    let before = cluster.line("vm show wiki -o json").succeeds().json();
    cluster.kill(&[2]);
    kill_guests(&cluster.data_dir(2));
    browser.sees(".outage", "wiki has a backup from");
    browser.click("Bring back");
    browser.sees("dialog table", "backup on nas");
    browser.sees("dialog", "a VM would run twice");
    browser.type_into("[name=off]", " ");
    browser.click("Bring back");
    browser.sees("dialog", "wiki is back");
    browser.cancel();
    browser.sees(".outage", "1 VM came back");
    browser.sees(".outage .badge", "running");
    assert_eq!(browser.errors(), [""; 0]);

    // The VM stays on its new host when the old one returns, and gets its last writes as a snapshot.
    cluster.spawn(2);
    eventually("the snapshot of the old disk", || {
        let snapshots = cluster.line("vm snapshot list wiki").stdout;
        snapshots.contains("before-failover-1").then_some(())
    });
    let after = cluster.line("vm show wiki -o json").succeeds().json();
    assert_eq!(after["id"], before["id"]);
    assert_eq!(after["node"], 1);
    assert_eq!(after["phase"], "running");
    assert!(after["options"]["next_backup_at"].is_u64(), "{after}");

    // The overview and the page of the VM offer those writes.
    browser.sees(".outage .last-writes", "snapshot before-failover-1");
    assert!(!browser.text(".outage").contains("lacks"));
    browser.press(".outage a[href='#/vms/wiki']");
    browser.sees("h1", "wiki");
    browser.press(".last-writes [aria-label='Clone before-failover-1']");
    browser.submit();
    browser.is_told("VM wiki-copy is ready");
    browser.press(".last-writes [aria-label='Delete before-failover-1']");
    browser.submit();
    browser.lacks(".last-writes");
}
