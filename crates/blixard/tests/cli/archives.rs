//! Import of archives with several files, and of disks that are cut off. The usual tools make the files.

use crate::test_node::TestEnv;

/// Shell functions for all scripts. `ovf FILE SIZE` writes the descriptor of an appliance, and `manifest BITS FILE...` its
/// hashes. `flip FILE OFFSET` changes a byte.
const FUNCTIONS: &str = r#"PATH=$PATH:/usr/sbin:/sbin
    ovf() { echo "<Envelope xmlns:ovf='urn:ovf'><References><File ovf:id='f' ovf:href='$1' ovf:size='$2'/>
        <File ovf:id='cd' ovf:href='tools.iso'/></References>
        <DiskSection><Disk ovf:fileRef='f'/><Disk ovf:capacity='1'/></DiskSection></Envelope>" >app.ovf; }
    manifest() { bits=$1; shift; sha${bits}sum --tag "$@" | sed 's/ (/(/; s/) =/)=/' >app.mf; }
    flip() { printf '\377' | dd of=$1 bs=1 seek=$2 conv=notrunc; }
    vmdk() { qemu-img convert -f raw -O vmdk -o subformat=$1 ${3:-../d.raw} $2; }
    chunks() { vmdk streamOptimized d.vmdk; ovf d.vmdk $(stat -c %s d.vmdk); split -d -a 9 -b 300K d.vmdk d.vmdk.; }"#;

/// Writes a disk of 4 MiB, a CD, and a text.
fn with_files() -> TestEnv {
    let env = TestEnv::new();
    env.shell(
        r"{ head -c 510 /dev/zero; printf '\125\252'; seq 400000; } >d.raw; truncate -s 4M d.raw; echo text >notes
          { printf '\353\143'; head -c 508 /dev/zero; printf '\125\252'; head -c 32257 /dev/zero; printf CD001; } >tools.iso
          truncate -s 1M tools.iso",
    );
    env
}

/// Imports the file `in` that a script makes in an empty folder. Asserts the exit code, and returns the messages.
#[track_caller]
fn import(env: &TestEnv, script: &str, code: i32) -> String {
    env.shell(&format!(
        "{FUNCTIONS}\nrm -rf work; mkdir work; cd work; cp ../tools.iso ../notes .\n{script}"
    ));
    let ran = env.run(&["image", "import", "--name", "x", "work/in"]);
    assert_eq!(ran.code, code, "{script}: {ran:?}");
    ran.stderr
}

#[track_caller]
fn assert_image_is(env: &TestEnv, file: &str, script: &str) {
    import(env, script, 0);
    env.run(&["image", "export", "x", "-o", "out"]).ends_with(0);
    env.shell(&format!(
        "qemu-img compare -F raw out {file}; qemu-img info out | grep \"($(stat -c %s {file}) bytes)\""
    ));
    env.run(&["image", "delete", "x"]).ends_with(0);
}

#[test]
fn the_disk_is_found_among_other_files() {
    let env = with_files();
    let _node = env.node();
    for script in [
        "vmdk streamOptimized d.vmdk; gzip d.vmdk; ovf d.vmdk.gz 1; tar cf in app.ovf d.vmdk.gz tools.iso",
        "xz -0 <../d.raw >d.xz; gzip notes; tar cf in tools.iso notes.gz d.xz",
        "vmdk streamOptimized d.vmdk; manifest 1 d.vmdk; tar cf a.ova app.mf tools.iso d.vmdk; zip -q z.zip a.ova notes; mv z.zip in",
        "chunks; manifest 256 d.vmdk.0*; tar cf in app.ovf app.mf $(ls -r d.vmdk.0*)",
        "gzip <../d.raw | split -d -a 9 -b 300K - d.gz.; tar cf in d.gz.0*",
        "mkdir 'my vm'; vmdk twoGbMaxExtentSparse d.vmdk; mv *.vmdk tools.iso my*; zip -qr z.zip my*; mv z.zip in",
        "vmdk monolithicFlat d.vmdk; tar czf in ./d-flat.vmdk ./d.vmdk",
        "cp ../d.raw .; echo attributes >._d.raw; head -c 512 d.raw >mbr.bin; tar cf in ._d.raw mbr.bin d.raw",
        "cp ../d.raw d.img; head -c 1M d.img >vmlinuz; printf HdrS | dd of=vmlinuz bs=1 seek=514 conv=notrunc; tar cf in vmlinuz d.img",
        "{ head -c 1M ../d.raw | gzip; tail -c 3M ../d.raw | gzip; head -c 900 /dev/zero; } >in",
        "qemu-img convert -c -O qcow2 ../d.raw in; chmod 600 in",
        "{ gzip <../d.raw; printf '{}FWx0123456789012'; } >in",
    ] {
        assert_image_is(&env, "d.raw", script);
    }
    assert_image_is(
        &env,
        "tools.iso",
        "zip -q z.zip notes tools.iso; mv z.zip in",
    );
}

#[test]
fn the_extents_of_a_large_vmdk_are_joined() {
    let env = with_files();
    let _node = env.node();
    env.shell(
        "cp d.raw big.raw; dd if=d.raw of=big.raw bs=1M seek=2047; truncate -s 2100M big.raw",
    );
    assert_image_is(
        &env,
        "big.raw",
        "vmdk twoGbMaxExtentSparse d.vmdk ../big.raw; zip -q z.zip *.vmdk; mv z.zip in",
    );

    let refused = import(
        &env,
        "vmdk twoGbMaxExtentSparse d.vmdk ../big.raw; tar cf in d.vmdk d-s001.vmdk",
        6,
    );
    assert!(refused.contains(r#""d-s002.vmdk" is missing"#), "{refused}");
}

#[test]
fn archives_without_exactly_one_whole_disk_are_refused() {
    let env = with_files();
    for (script, reason) in [
        (
            "vmdk streamOptimized a.vmdk; gzip <a.vmdk >b.vmdk.gz; tar cf in a.vmdk b.vmdk.gz",
            "several disks",
        ),
        (
            "cp ../d.raw .; truncate -s 1M data.raw; tar cf in d.raw data.raw",
            "several disks",
        ),
        (
            "ovf d.vmdk 1; tar cf in app.ovf tools.iso",
            r#"disk "d.vmdk" is missing"#,
        ),
        (
            "vmdk streamOptimized d.vmdk; flip d.vmdk 0; tar cf in tools.iso d.vmdk",
            "neither",
        ),
        (
            "seq 400000 >disk.bin; tar cf in tools.iso disk.bin",
            r#"other files, such as "disk.bin""#,
        ),
        (
            "head -c 512 ../d.raw >boot.img; seq 999 >bash; tar cf in boot.img bash",
            "other files",
        ),
        (
            "seq 99999 >manual; tar cf in tools.iso manual ../d.raw; truncate -s 1400K in",
            r#"ends within "manual""#,
        ),
        (
            "cp ../d.raw .; manifest 512 d.raw; flip d.raw 9999; tar cf in d.raw app.mf",
            "the manifest lists",
        ),
        (
            "cp ../d.raw .; zip -q0 z.zip d.raw; flip z.zip 9999; mv z.zip in",
            "damaged",
        ),
        (
            "qemu-img convert -c -O qcow2 ../d.raw in; dd if=/dev/zero of=in bs=64K seek=8 count=1 conv=notrunc",
            "damaged",
        ),
        (
            "vmdk monolithicSparse in; truncate -s -512 in",
            "the file is cut off",
        ),
        (
            "chunks; rm d.vmdk.000000001; tar cf in d.vmdk.0*",
            "chunk 1",
        ),
        (
            "chunks; tar cf in app.ovf d.vmdk.00000000[01]",
            "the last chunks",
        ),
        (
            "vmdk twoGbMaxExtentSparse d.vmdk; truncate -s 1M d-s001.vmdk; tar cf in *.vmdk",
            "is cut off",
        ),
        (
            "vmdk monolithicFlat d.vmdk; truncate -s 1M d-flat.vmdk; tar cf in *.vmdk",
            "should have 4194304 bytes",
        ),
        (
            "vmdk monolithicFlat d.vmdk; sed -i s,d-flat,$PWD/d-flat, d.vmdk; tar cf in d.vmdk",
            "is missing",
        ),
        (
            "cp --sparse=always ../d.raw .; tar --format=posix --sparse-version=0.1 -Scf in d.raw",
            "unpack it first",
        ),
        (
            "{ gzip <../d.raw; echo; gzip <notes; } >in",
            "other data follows",
        ),
        (r"printf '7z\274\257\047\034' >in", "7z archive; unpack it"),
        (
            "echo '<!doctype html><HTML lang=en>' >in",
            "it is a web page",
        ),
    ] {
        let refused = import(&env, script, 6);
        assert!(refused.contains(reason), "{script}: {refused}");
    }
}

#[test]
fn a_disk_that_is_shorter_than_its_content_is_refused() {
    let env = with_files();
    let _node = env.node();
    let partition = "a partition ends beyond the disk";
    for (script, reason) in [
        (
            "truncate -s 3G d; echo , | sfdisk -q d; vmdk twoGbMaxExtentFlat d.vmdk d; mv d-f001.vmdk in",
            partition,
        ),
        (
            "truncate -s 8M in; printf ',1M\\n,,E\\n,\\n' | sfdisk -q in; truncate -s -512 in",
            partition,
        ),
        (
            "truncate -s 8M in; echo ,,U | sfdisk -q -X gpt in; truncate -s 4M in",
            partition,
        ),
        (
            "truncate -s 8M d; echo ,,U | sfdisk -q -X gpt d; head -c 4M d | gzip >in",
            partition,
        ),
        (
            "truncate -s 8M d; echo , | sfdisk -q d; truncate -s 4M d; qemu-img convert -O qcow2 d in",
            partition,
        ),
        (
            "truncate -s 8M d; echo , | sfdisk -q d; truncate -s 4M d; qemu-img convert -O vdi d in",
            partition,
        ),
        (
            "mke2fs -q -t ext4 in 8M; truncate -s 6M in",
            "its file system ends beyond the disk",
        ),
        (
            r"cp tools.iso in; flip in 32849; printf '\0\10' | dd of=in bs=1 seek=32896 conv=notrunc",
            "file system ends",
        ),
        (
            "qemu-img convert -c -O qcow2 ../d.raw in; truncate -s -1024 in",
            "cut off",
        ),
    ] {
        let refused = import(&env, script, 6);
        assert!(refused.contains(reason), "{script}: {refused}");
    }

    // Publishers shrink images to the end of the last partition, which drops the backup of a GPT.
    import(
        &env,
        "truncate -s 8M in; echo 2048,2M,U | sfdisk -q -X gpt in; truncate -s 3M in",
        0,
    );
}
