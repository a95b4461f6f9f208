//! Import and export of images.

use std::fs::File;
use std::process::Stdio;

use blixard_core::ErrorCode;

use crate::test_node::{CommandResult, Exit, TestEnv};

#[test]
fn an_exported_image_equals_the_imported_one() {
    let env = TestEnv::new().with_host_numbers();
    let _node = env.node();
    let disk = env.disk("d.raw", 1);
    let imported = env
        .run(&["image", "import", "--name", "one", &disk])
        .succeeds();
    assert!(
        imported
            .stdout
            .starts_with("image one is imported: disk, 3 MiB"),
        "{imported:?}"
    );
    let piped = env.disk("p.raw", 2);
    let mut command = env.command(&["image", "import", "--name", "two", "-", "-o", "json"]);
    let ran =
        CommandResult::of(command.stdin(File::open(&piped).unwrap()).output().unwrap()).succeeds();
    assert_eq!(ran.json()["name"], "two");
    assert_eq!(ran.stderr, "", "no progress where there is no terminal");

    env.run(&["image", "export", "one", "-o", "out.raw"])
        .succeeds();
    assert!(std::fs::read(env.path("out.raw")).unwrap() == std::fs::read(&disk).unwrap());
    assert!(!env.path("out.raw.part").exists());
    let streamed = env
        .command(&["image", "export", "two", "--part", "disk", "-o", "-"])
        .output()
        .unwrap();
    assert!(streamed.stdout == std::fs::read(&piped).unwrap());

    let list = env.run(&["image", "list"]).succeeds().stdout;
    assert_eq!(list.lines().count(), 3, "{list}");
    let shown = env.run(&["image", "show", "one"]).succeeds().stdout;
    assert!(
        shown.contains("held by       1\n") && shown.contains("3 MiB, raw"),
        "{shown}"
    );

    let missing = env
        .run(&["image", "export", "one", "--part", "kernel", "-o", "x"])
        .ends_with(Exit::NotFound);
    assert!(missing.stderr.contains("it has disk"), "{missing:?}");
    env.run(&["image", "import", "--name", "one", &piped, "-o", "json"])
        .ends_with(Exit::Conflict)
        .with_code(ErrorCode::Conflict);
    env.run(&["image", "delete", "one"]).succeeds();
    env.run(&["image", "show", "one", "-o", "json"])
        .ends_with(Exit::NotFound)
        .with_code(ErrorCode::ImageNotFound);
}

#[test]
fn cached_images_are_listed_pinned_and_verified() {
    let env = TestEnv::new().with_host_numbers();
    let _node = env.node();
    env.run(&["image", "import", "--name", "one", &env.disk("d.raw", 1)])
        .succeeds();
    env.run(&["image", "pin", "one"]).succeeds();
    let cache = env.run(&["image", "cache", "-o", "json"]).succeeds().json();
    assert_eq!(
        (
            &cache[0]["images"][0]["image"],
            &cache[0]["images"][0]["stays"]
        ),
        (&"one".into(), &"pinned".into())
    );
    env.run(&["image", "unpin", "one"]).succeeds();
    let kept = env
        .run(&["image", "cache", "--node", "1"])
        .succeeds()
        .stdout;
    assert!(
        kept.contains("stays: 0 other nodes hold it, and 2 copies are to be kept"),
        "{kept}"
    );
    env.run(&["image", "cache", "--node", "9"])
        .ends_with(Exit::NotFound);
    let sound = env.run(&["image", "verify", "one"]).succeeds().stdout;
    assert!(
        sound.contains("sound") && sound.contains("3 MiB"),
        "{sound}"
    );
    let explained = env
        .run(&["image", "explain", "one", "-o", "json"])
        .succeeds()
        .json();
    assert_eq!(
        (&explained[0]["node"], &explained[0]["state"]),
        (&1.into(), &"held".into())
    );
    let freed = env.run(&["image", "gc"]).succeeds().stdout;
    assert!(freed.starts_with("node 1 freed 0"), "{freed}");
    for verb in ["pin", "verify", "explain"] {
        env.run(&["image", verb, "nothing"])
            .ends_with(Exit::NotFound);
    }
}

#[test]
fn an_import_shows_the_amount_of_new_content() {
    const MIB: usize = 1 << 20;
    let env = TestEnv::new().with_host_numbers();
    let _node = env.node();
    let mut disk: Vec<u8> = (0..4_u32 << 20)
        .map(|n| (n.wrapping_mul(2_654_435_761) >> 24 ^ n >> 12) as u8)
        .collect();
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    disk[MIB..3 * MIB].fill(0);
    let old = env.write("old.raw", &disk);
    let mut new = disk;
    // Changes blocks 1 to 8. The last two of them are equal.
    new[4096..9 * 4096]
        .iter_mut()
        .enumerate()
        .for_each(|(at, byte)| *byte ^= 1 + (at / 4096 % 7) as u8);
    new.copy_within(7 * 4096..8 * 4096, 8 * 4096);
    let new = env.write("new.raw", new);

    let imported = env
        .run(&["image", "import", "--name", "old", &old])
        .succeeds()
        .stdout;
    assert!(
        imported.contains("of its disk, 2 MiB are data"),
        "{imported}"
    );
    assert!(imported.contains("2 MiB are zeros"), "{imported}");
    let imported = env
        .run(&[
            "image", "import", "--name", "new", &new, "--base", "old", "-o", "json",
        ])
        .succeeds();
    let compared = &imported.json()["compared"];
    assert_eq!(
        (imported.json()["name"].as_str(), compared["base"].as_str()),
        (Some("new"), Some("old"))
    );
    let [zero, known, fresh, repeated] = ["zero", "known", "fresh", "repeated"]
        .map(|what| compared[format!("{what}_bytes")].as_u64().unwrap());
    assert_eq!(
        [zero, known, fresh, repeated],
        [2 << 20, (2 << 20) - (8 << 12), 7 << 12, 1 << 12],
        "{compared}"
    );

    env.run(&["image", "import", "--name", "x", &new, "--base", "nothing"])
        .ends_with(Exit::NotFound);
    env.run(&["image", "show", "x", "-o", "json"])
        .ends_with(Exit::NotFound)
        .with_code(ErrorCode::ImageNotFound);
}

#[test]
fn invalid_images_are_rejected() {
    let env = TestEnv::new().with_host_numbers();
    let _node = env.node();
    let text = env.write("notes.txt", "nothing that boots\n".repeat(100));
    for arguments in [&["notes.txt"][..], &["--kernel", &text]] {
        let ran = env
            .run(&[&["image", "import", "--name", "x"][..], arguments].concat())
            .ends_with(Exit::Conflict);
        assert!(ran.stderr.contains("cannot be used"), "{ran:?}");
    }
}

#[test]
fn read_errors_name_the_file() {
    let env = TestEnv::new().with_host_numbers();
    let _node = env.node();
    env.write("empty", "");
    // The process's own memory, from address 0: the file opens, but the first read fails.
    for (file, reason) in [
        ("/proc/self/mem", "Input/output error"),
        ("empty", "it is empty"),
        ("-", "it is empty"),
    ] {
        let ran = env
            .run(&["image", "import", "--name", "x", file])
            .ends_with(Exit::Failure);
        let name = if file == "-" { "standard input" } else { file };
        assert!(
            ran.stderr.starts_with(&format!("error: read {name}: ")) && ran.stderr.contains(reason),
            "{ran:?}"
        );
    }
}

#[test]
fn an_image_is_not_read_from_a_terminal() {
    let env = TestEnv::new().with_host_numbers();
    let pty = nix::pty::openpty(None, None).unwrap();
    let mut command = env.command(&[
        "image",
        "import",
        "--name",
        "x",
        "-",
        "--addr",
        "127.0.0.1:1",
    ]);
    let ran = CommandResult::of(command.stdin(Stdio::from(pty.slave)).output().unwrap())
        .ends_with(Exit::Usage);
    assert!(ran.stderr.contains("pipe the image in"), "{ran:?}");
}
