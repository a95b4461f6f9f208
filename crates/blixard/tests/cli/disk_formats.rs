//! Import of disks from other hypervisors, in archives, and compressed. The usual tools make the files.

use crate::test_node::{CommandResult, Exit, TestEnv};

/// Scripts that turn `d.raw` into the file `in`.
const FORMATS: [&str; 14] = [
    "qemu-img convert -O vmdk d.raw in",
    "qemu-img convert -O vmdk -o subformat=streamOptimized d.raw in",
    "qemu-img convert -O vdi d.raw in; chmod 600 in",
    "qemu-img convert -O vhdx -o block_size=1M d.raw in",
    "qemu-img convert -O vpc -o force_size d.raw in",
    "gzip -c d.raw >in",
    "bzip2 -c d.raw >in",
    "zstd -c d.raw >in",
    "qemu-img convert -O qcow2 d.raw d.qcow2; xz -0 -c d.qcow2 >in",
    "qemu-img convert -O vmdk -o subformat=streamOptimized d.raw d.vmdk; tar --format=ustar -cf in notes d.vmdk",
    "tar --format=gnu --sparse -cf in notes.gz d.raw",
    "qemu-img convert -O qcow2 d.raw box.img; tar -czf in notes box.img",
    "gzip -kf d.raw; tar -cf in notes d.raw.gz",
    "zip -q in.zip notes d.raw; mv in.zip in",
];
const FIXED_VHD: &str = "qemu-img convert -O vpc -o subformat=fixed,force_size d.raw in";

/// Writes a disk of 4 MiB with a hole at its end, and files that are no disks.
fn with_files() -> TestEnv {
    let env = TestEnv::new();
    env.shell(
        r"{ head -c 510 /dev/zero; printf '\125\252'; seq 400000; } >d.raw
          truncate -s 4M d.raw; echo text >notes; gzip -k notes",
    );
    env
}

/// Imports the file that a script makes, asserts the exit code, and returns the messages.
fn import(env: &TestEnv, script: &str, exit: Exit) -> String {
    env.shell(&format!("rm -f in; {script}"));
    let ran = env.run(&["image", "import", "--name", "x", "in"]);
    assert!(ran.has_exit(exit), "{script}: {ran:?}");
    ran.stderr
}

#[test]
fn the_guest_gets_the_same_disk_from_every_format() {
    let env = with_files();
    let _node = env.node();
    for script in FORMATS.into_iter().chain([FIXED_VHD]) {
        import(&env, script, Exit::Success);
        env.run(&["image", "export", "x", "-o", "out"]).succeeds();
        env.shell(&format!(
            ": '{script}'; qemu-img convert -f qcow2 -O raw out out.raw; cmp d.raw out.raw"
        ));
        env.run(&["image", "delete", "x"]).succeeds();
    }
}

#[test]
fn truncated_files_are_refused_before_a_node_is_contacted() {
    let env = with_files();
    for script in FORMATS {
        let cut = format!("{script}; truncate -s $(( $(stat -c %s in) * 3 / 4 / 512 * 512 )) in");
        let refused = import(&env, &cut, Exit::Conflict);
        assert!(
            refused.contains("damaged or incomplete"),
            "{script}: {refused}"
        );
    }
}

#[test]
fn files_without_exactly_one_whole_disk_are_refused() {
    let env = with_files();
    let vmdk = "qemu-img convert -O vmdk d.raw";
    for (script, reason) in [
        ("tar -cf in notes", "no disk was found"),
        (
            "cp d.raw e.raw; tar -cf in d.raw e.raw",
            r#"such as "d.raw" and "e.raw""#,
        ),
        (
            "gzip <d.raw | gzip | gzip | gzip | gzip >in",
            "packed more than 4 times",
        ),
        (
            &format!("{vmdk} base; qemu-img create -f vmdk -F vmdk -b $PWD/base in"),
            "needs other files",
        ),
        (
            &format!("{vmdk} -o subformat=twoGbMaxExtentSparse p.vmdk; mv p-s001.vmdk in"),
            "needs other files",
        ),
        (
            &format!("{vmdk} in; dd if=/dev/zero of=in bs=1 seek=12 count=8 conv=notrunc"),
            "needs other files",
        ),
    ] {
        let refused = import(&env, script, Exit::Conflict);
        assert!(refused.contains(reason), "{script}: {refused}");
    }
}

#[test]
fn missing_tools_and_folders_are_named() {
    let env = with_files();
    env.shell("zstd d.raw");
    for (variable, advice) in [("PATH", "start zstd"), ("TMPDIR", "set TMPDIR")] {
        let mut command = env.command(&["image", "import", "--name", "x", "d.raw.zst"]);
        let failed = CommandResult::of(command.env(variable, "/nowhere").output().unwrap())
            .ends_with(Exit::Failure);
        assert!(failed.stderr.contains(advice), "{failed:?}");
    }
}
