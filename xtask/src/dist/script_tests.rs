//! Runs the scripts that install Blixard, in a folder that stands for the root of a host.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use crate::{process, workspace_root};

fn write(path: &Path, text: &str, mode: u32) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

fn packaged(name: &str) -> String {
    fs::read_to_string(workspace_root().join("packaging").join(name)).unwrap()
}

/// Runs a script with the programs of the folder `stubs` in place of the system's.
fn run(root: &Path, arguments: &[&str]) {
    let mut shell = Command::new("sh");
    shell.args(arguments).current_dir(root);
    shell.env("PATH", format!("{}/stubs:/usr/bin:/bin", root.display()));
    process::output(&mut shell).unwrap();
}

#[test]
fn both_scripts_wait_for_the_lock_of_apt() {
    for name in ["install.sh", "setup.sh"] {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let apt = "#!/bin/sh\necho >>calls\n[ $(wc -l <calls) -ge 3 ] && exit\n\
                   echo 'E: Could not get lock /var/lib/apt/lists/lock' >&2\nexit 100\n";
        write(&root.join("stubs/apt-get"), apt, 0o755);
        write(&root.join("stubs/sleep"), "#!/bin/sh\n", 0o755);
        write(&root.join(name), &packaged(name), 0o644);

        let function = format!(r"sed -n '/update_lists() {{/,/^ *}}$/p' {name}");
        let script = format!("as_root() {{ \"$@\"; }}; eval \"$({function})\"; update_lists");
        run(root, &["-euc", &script]);
        assert_eq!(
            fs::read_to_string(root.join("calls")).unwrap().len(),
            3,
            "{name}"
        );
    }
}

#[test]
fn the_program_runs_only_at_its_place_and_sudo_finds_it() {
    for (secure_path, is_linked) in [
        ("/sbin:/bin:/usr/sbin:/usr/bin", true),
        ("/usr/local/bin:/usr/bin", false),
    ] {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let within = |text: &str| {
            let mut text = text.to_owned();
            for folder in ["/usr/", "/etc/", "/run/"] {
                text = text.replace(folder, &format!("{}{folder}", root.display()));
            }
            text
        };
        write(
            &root.join("etc/sudoers"),
            &within(&format!("Defaults secure_path = {secure_path}\n")),
            0o644,
        );
        fs::create_dir_all(root.join("usr/bin")).unwrap();
        for program in [
            "ip",
            "nft",
            "qemu-img",
            "qemu-system-x86_64",
            "qemu-system-aarch64",
        ] {
            write(&root.join("stubs").join(program), "#!/bin/sh\n", 0o755);
        }
        write(&root.join("stubs/id"), "#!/bin/sh\necho 0\n", 0o755);

        // As on a file system that is mounted noexec, the program fails in the folder of the script.
        let sent = root.join("sent");
        write(
            &sent.join("blixard"),
            "#!/bin/sh\ncase $0 in ./* | */sent/*) exit 126 ;; esac\n",
            0o644,
        );
        write(
            &sent.join("setup.sh"),
            &within(&packaged("setup.sh")),
            0o644,
        );
        for name in ["blixard.service", "blixard.toml", "passthrough.conf"] {
            write(&sent.join(name), "", 0o644);
        }
        for name in ["blixard", "swtpm", "configure.sh"] {
            write(&sent.join("apparmor").join(name), "", 0o644);
        }

        run(root, &["sent/setup.sh"]);
        assert!(root.join("usr/local/bin/blixard").is_file());
        assert_eq!(
            root.join("usr/bin/blixard").is_file(),
            is_linked,
            "{secure_path}"
        );
    }
}
