//! Images by name: the built-in entries against a model of their publishers' servers, `images.toml`, and the sizes that
//! VMs get.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::program::eventually;
use crate::test_node::{Exit, TestEnv};
use crate::web_server::{WebServer, response};

/// Name, folder, file, and the list of hashes with its form. The releases are later than the built-in ones.
const PUBLISHED: [(&str, &str, &str, &str, &str); 11] = [
    (
        "debian",
        "cloud.debian.org/images/cloud/trixie/latest",
        "debian-13-genericcloud-amd64.qcow2",
        "SHA512SUMS",
        GNU_512,
    ),
    (
        "debian-12",
        "cloud.debian.org/images/cloud/bookworm/latest",
        "debian-12-genericcloud-amd64.qcow2",
        "SHA512SUMS",
        GNU_512,
    ),
    (
        "ubuntu",
        "cloud-images.ubuntu.com/releases/later/release",
        "ubuntu-28.04-server-cloudimg-amd64.img",
        "SHA256SUMS",
        "sha256sum -b other FILE",
    ),
    (
        "ubuntu-24.04",
        "cloud-images.ubuntu.com/releases/noble/release",
        "ubuntu-24.04-server-cloudimg-amd64.img",
        "SHA256SUMS",
        "sha256sum -b other FILE",
    ),
    (
        "fedora",
        "download.fedoraproject.org/100",
        "Fedora-Cloud-Base-Generic-100-1.2.x86_64.qcow2",
        "unused",
        "true",
    ),
    (
        "alma",
        "repo.almalinux.org/almalinux/10/cloud/x86_64/images",
        "AlmaLinux-10-GenericCloud-latest.x86_64.qcow2",
        "CHECKSUM",
        "sha256sum other FILE",
    ),
    (
        "rocky",
        "dl.rockylinux.org/pub/rocky/10/images/x86_64",
        "Rocky-10-GenericCloud-Base.latest.x86_64.qcow2",
        "FILE.CHECKSUM",
        "echo '# FILE: 9 bytes'; sha256sum --tag FILE",
    ),
    (
        "alpine",
        ALPINE,
        "alpine-3.24.10-x86_64-cloudinit-r1.qcow2",
        "FILE.sha512",
        "sha512sum FILE | cut -c-128",
    ),
    (
        "arch",
        "geo.mirror.pkgbuild.com/images/latest",
        "Arch-Linux-x86_64-cloudimg.qcow2",
        "FILE.SHA256",
        "sha256sum FILE",
    ),
    (
        "opensuse",
        "download.opensuse.org/distribution/leap/16.2/appliances",
        "Leap-16.2-Minimal-VM.x86_64-Cloud.qcow2",
        "FILE.sha256",
        "sha256sum FILE | sed s/Cloud/Cloud-Build3.1/",
    ),
    (
        "flatcar",
        "stable.release.flatcar-linux.net/amd64-usr/current",
        "flatcar_production_qemu_image.img",
        "FILE.DIGESTS",
        "for s in md5 sha1 sha512; do echo \"# $s HASH\"; ${s}sum FILE; done",
    ),
];
const GNU_512: &str = "sha512sum other FILE";
const ALPINE: &str = "dl-cdn.alpinelinux.org/alpine/latest-stable/releases/cloud";

/// Returns the indexes of the publishers, by their addresses.
fn indexes(fedora_hash: &str) -> [(String, String); 4] {
    let fedora = |version: &str, file: &str| {
        let link = format!("https://download.fedoraproject.org/100/Fedora-Cloud-Base-{file}");
        serde_json::json!({ "version": version, "link": link, "sha256": fedora_hash })
    };
    let fedora = serde_json::json!([
        fedora("101 Beta", "Generic-101_Beta-1.3.x86_64.qcow2"),
        fedora("100", "UEFI-UKI-100-1.2.x86_64.qcow2"),
        fedora("100", "Generic-100-1.2.x86_64.qcow2"),
        fedora("100", "Generic-100-1.2.s390x.qcow2"),
        fedora("100", "Generic-100-1.2.aarch64.qcow2"),
        fedora("99", "Generic-99-1.4.x86_64.qcow2"),
        { "version": "100", "link": "https://example.org/without-a-hash.iso" },
    ]);
    let alpine = [
        "alpine-3.24.10-x86_64-cloudinit-metal-r2.qcow2",
        "alpine-3.24.10-x86_64-cloudinit-r0.qcow2",
        "alpine-3.24.10-x86_64-cloudinit-r1.qcow2",
        "alpine-3.24.11-aarch64-cloudinit-r0.qcow2",
        "generic_alpine-3.24.1-aarch64-uefi-cloudinit-r0.qcow2",
        "alpine-3.24.11-x86_64-tiny-r0.qcow2",
        "alpine-3.24.2-x86_64-cloudinit-r2.qcow2",
        "generic_alpine-3.24.1-x86_64-bios-cloudinit-r0.qcow2",
    ];
    let alpine = alpine
        .map(|file| format!("<a href=\"{file}\">{}..&gt;</a>\n", &file[..20]))
        .concat();
    let leap = r#"{"Leap": [{"version": "16.3", "state": "Beta"}, {"version": "16.2", "state": "Stable"},
        {"version": "16.1", "state": "Stable"}, {"version": "42.3", "state": "EOL"}]}"#;
    let ubuntu = "Dist: resolute\nVersion: 26.04.5 LTS\nSupported: 1\n\nDist: later\nVersion: 28.04.1 LTS\nSupported: 1\n\n\
        Dist: next\nVersion: 30.04 LTS\nSupported: 0\n";
    [
        ("fedoraproject.org/releases.json".into(), fedora.to_string()),
        (format!("{ALPINE}/"), format!("<html>{alpine}</html>")),
        (
            "get.opensuse.org/api/v0/distributions.json".into(),
            leap.into(),
        ),
        (
            "changelogs.ubuntu.com/meta-release-lts".into(),
            ubuntu.into(),
        ),
    ]
}

/// Returns the name that a publisher gives to the same folder or file for ARM64.
fn for_arm(text: &str) -> String {
    text.replace(
        "3.24.10-x86_64-cloudinit-r1",
        "3.24.11-aarch64-cloudinit-r0",
    )
    .replace("qemu_image", "qemu_uefi_image")
    .replace("x86_64", "aarch64")
    .replace("amd64", "arm64")
}

/// Serves the images of [`PUBLISHED`], at the addresses that `rename` makes of theirs.
fn publishers(env: &TestEnv, rename: fn(&str) -> String) -> WebServer {
    let mut files: HashMap<String, Vec<u8>> = HashMap::new();
    env.write("other", "other");
    for (name, folder, file, list, script) in PUBLISHED {
        let [folder, file] = [folder, file].map(rename);
        let file = file.as_str();
        let mut disk = vec![0; 4096];
        disk[..name.len()].copy_from_slice(name.as_bytes());
        disk[510..512].copy_from_slice(&[0x55, 0xaa]);
        env.write(file, &disk);
        files.insert(format!("{folder}/{file}"), disk);
        let hashes = env.shell(&script.replace("FILE", file)).stdout;
        files.insert(
            format!("{folder}/{}", list.replace("FILE", file)),
            hashes.into(),
        );
    }

    let fedora_hash = env.shell("sha256sum Fedora-*").stdout;
    files.extend(indexes(&fedora_hash[..64]).map(|(address, index)| (address, index.into())));
    WebServer::start(env, move |request, _| {
        let file = files.get(&format!(
            "{}{}",
            request.header("host").unwrap_or_default(),
            request.path()
        ));
        file.map_or_else(
            || response("404 Not Found", ""),
            |file| response("200 OK", file),
        )
    })
}

/// Returns the memory and the disk of a VM in MiB.
fn sizes(env: &TestEnv, vm: &str) -> [u64; 2] {
    let status = env
        .run(&["vm", "status", vm, "-o", "json"])
        .succeeds()
        .json();
    ["memory_mib", "disk_mib"].map(|field| status[field].as_u64().unwrap())
}

fn write_list(env: &TestEnv, text: &str) {
    std::fs::create_dir_all(env.path("config")).unwrap();
    env.write("config/images.toml", text);
}

#[test]
fn every_built_in_name_leads_to_the_current_release() {
    let env = TestEnv::new().with_host_numbers();
    let _node = env.node();
    let server = publishers(&env, str::to_owned);
    let mut names = Vec::from(PUBLISHED.map(|(name, ..)| format!("{name}\n")));
    names.extend(published_for_arm().map(|(name, _)| format!("{name}-arm64\n")));
    names.sort();
    assert_eq!(
        server.run(&env, "image search -o name").succeeds().stdout,
        names.concat()
    );

    env.shell("mkdir debian");
    for (name, _, file, ..) in PUBLISHED {
        let imported = server.run(&env, &format!("image import {name}")).succeeds();
        assert!(
            !imported.stderr.contains("warning") && !imported.stderr.contains("not verified"),
            "{imported:?}"
        );
        env.run(&["image", "export", name, "-o", "copy"]).succeeds();
        env.shell(&format!("cmp copy {file}"));
    }
}

/// Returns the names that have an image for ARM64, each with its file.
fn published_for_arm() -> impl Iterator<Item = (&'static str, String)> {
    let all = PUBLISHED.into_iter().filter(|(name, ..)| *name != "arch");
    all.map(|(name, _, file, ..)| (name, for_arm(file)))
}

#[test]
fn in_a_cluster_of_arm_hosts_each_name_leads_to_the_image_for_arm() {
    let env = TestEnv::new().with_host_numbers();
    let _node = env.node_with("data", &[("BLIXARD_ARCHITECTURE", "arm64")]);
    let server = publishers(&env, for_arm);
    eventually("the report of the node", || {
        let status = env.run(&["cluster", "status", "-o", "json"]).json();
        (status["architecture"] == "arm64").then_some(())
    });

    for (name, file) in published_for_arm() {
        let imported = server.run(&env, &format!("image import {name}")).succeeds();
        assert!(
            imported.stdout.contains("disk for arm64") && !imported.stderr.contains("warning"),
            "{imported:?}"
        );
        env.run(&["image", "export", name, "-o", "copy"]).succeeds();
        env.shell(&format!("cmp copy {file}"));
    }
}

#[test]
fn a_moved_image_points_to_the_list_of_the_user() {
    let env = TestEnv::new().with_host_numbers();
    let _node = env.node();
    let server = WebServer::start(&env, |_, _| response("404 Not Found", ""));
    let failed = server
        .run(&env, "run fedora")
        .ends_with(Exit::Failure)
        .stderr;
    assert!(
        failed.contains("warning: the current release of fedora is unknown"),
        "{failed}"
    );
    assert!(
        failed.contains("/releases/45/") && failed.contains("[images.\"fedora\"] in /"),
        "{failed}"
    );

    write_list(&env, &format!("[images.own]\nurl = '{}/x'", server.url));
    assert!(
        server
            .run(&env, "image import own")
            .ends_with(Exit::Failure)
            .stderr
            .contains("images.toml, line 2")
    );
}

#[test]
fn run_refuses_a_system_without_cloud_init_before_the_download() {
    let env = TestEnv::new().with_host_numbers();
    let _node = env.node();
    let server = publishers(&env, str::to_owned);
    let refused = server
        .run(&env, "run flatcar")
        .ends_with(Exit::Usage)
        .stderr;
    assert!(
        refused.contains("no cloud-init") && refused.contains("`blixard image import flatcar`"),
        "{refused}"
    );
    assert!(server.requests().is_empty());

    server.run(&env, "image import flatcar").succeeds();
    assert!(
        server
            .run(&env, "run flatcar")
            .ends_with(Exit::Usage)
            .stderr
            .contains("blixard vm console")
    );
    assert_eq!(env.run(&["vm", "list", "-o", "name"]).succeeds().stdout, "");
}

#[test]
fn vms_get_the_sizes_that_their_system_needs() {
    let env = TestEnv::new().with_host_numbers();
    let capacity = [
        ("BLIXARD_CAPACITY_MEMORY_MIB", "8192"),
        ("BLIXARD_CAPACITY_DISK_MIB", "65536"),
    ];
    let _node = env.node_with("data", &capacity);
    let server = publishers(&env, str::to_owned);
    // Guests of the fake driver have no network, so ssh fails after the VM has started.
    for name in ["debian", "debian-2"] {
        let ran = server
            .run(&env, "run debian -- true")
            .ends_with(Exit::NoLogin)
            .stderr;
        assert!(ran.contains(&format!("{name} runs on node 1")), "{ran}");
        assert!(
            ran.contains("1 GiB of memory (--memory) and 10 GiB of disk (--disk)"),
            "{ran}"
        );
        assert_eq!(sizes(&env, name), [1024, 10_240]);
    }
    assert_eq!(
        server.requests().len(),
        2,
        "the image and its hashes are downloaded once"
    );

    env.disk("plain.raw", 1);
    env.shell(
        r"qemu-img create -q -f qcow2 alma.qcow2 12G; truncate -s 32M hybrid.iso
          printf '\353\143' | dd of=hybrid.iso conv=notrunc; printf '\125\252' | dd of=hybrid.iso bs=1 seek=510 conv=notrunc
          printf CD001 | dd of=hybrid.iso bs=1 seek=32769 conv=notrunc",
    );
    for file in ["plain.raw", "alma.qcow2", "hybrid.iso"] {
        env.run(&["image", "import", file]).succeeds();
    }
    for (number, (flags, expected)) in [
        ("--image debian", [1024, 10_240]),
        ("--image debian --memory 512M", [512, 10_240]),
        ("--image debian --disk 1G", [1024, 1024]),
        ("--image alma", [2048, 12_288]),
        ("--image plain", [512, 3]),
        ("--image hybrid", [2048, 32]),
        ("--cdrom plain --disk 1G", [2048, 1024]),
        ("--cdrom plain --disk 1G --memory 256M", [256, 1024]),
    ]
    .into_iter()
    .enumerate()
    {
        server
            .run(
                &env,
                &format!("vm create x{number} --no-start --no-wait {flags}"),
            )
            .succeeds();
        assert_eq!(sizes(&env, &format!("x{number}")), expected, "{flags}");
    }
}

#[test]
fn names_come_from_the_lists_of_the_user() {
    let env = TestEnv::new().with_host_numbers();
    let is_down = Arc::new(AtomicBool::new(true));
    let disk = std::fs::read(env.disk("d.raw", 1)).unwrap();
    let down = is_down.clone();
    let server = WebServer::start(&env, move |request, _| {
        match (request.path(), request.header("host")) {
            ("/list.toml", _) if down.load(Ordering::SeqCst) => {
                response("503 Service Unavailable", "")
            }
            ("/list.toml", Some(host)) => response(
                "200 OK",
                format!(
                    "[images.debian]\nurl = 'https://{host}/ours'\nmemory = '64M'\ndisk = '8M'"
                ),
            ),
            _ => response("200 OK", &disk),
        }
    });
    let _node = env.node();
    let url = &server.url;
    write_list(
        &env,
        &format!(
            "include = ['{url}/list.toml']\n[images.own]\nurl = '{url}/x'\ndescription = 'Like Debian'"
        ),
    );

    let found = server.run(&env, "image search DEBIAN -o name").succeeds();
    assert_eq!(
        found.stdout,
        "debian\ndebian-12\ndebian-12-arm64\ndebian-arm64\nown\n"
    );
    assert!(
        found.stderr.starts_with("warning: ") && found.stderr.contains("images.toml, line 1"),
        "{found:?}"
    );
    server.run(&env, "image import own").succeeds();
    server.run(&env, "image delete own").succeeds();

    is_down.store(false, Ordering::SeqCst);
    assert!(
        server
            .run(&env, "run debain")
            .ends_with(Exit::NotFound)
            .stderr
            .contains("blixard image search")
    );
    is_down.store(true, Ordering::SeqCst);
    assert!(
        server
            .run(&env, "image import debian")
            .succeeds()
            .stderr
            .contains("the last copy")
    );
    assert_eq!(server.requests().last().unwrap().path(), "/ours");

    let requests = server.requests().len();
    server.run(&env, "vm create web --image debian").succeeds();
    assert_eq!(
        (sizes(&env, "web"), server.requests().len()),
        ([64, 8], requests)
    );
}

#[test]
fn errors_in_a_list_name_their_line() {
    let env = TestEnv::new().with_host_numbers();
    let _node = env.node();
    for (list, expected) in [
        (
            "\n\n[images.ubuntu-24.04]\nurl = 'https://127.0.0.1/x'",
            &["line 3", "[images.\"ubuntu-24.04\"]"][..],
        ),
        ("[images.own]\nurl = https://127.0.0.1/x", &["line 2"]),
        (
            "[images.own]\nurl = 'https://127.0.0.1/x'\nmemory = '2'",
            &["line 3", "512M"],
        ),
        (
            "[images.own]\nurl = 'https://127.0.0.1/x'\nchecksum = 'abc'",
            &["line 3", "SHA-256"],
        ),
        (
            "[images.own]\n\nurl = '127.0.0.1/x'",
            &["line 3", "https://"],
        ),
        ("\n[images.own]\ndescription = 'x'", &["line 2", "url"]),
        ("\n[images.Own]\nurl = 'https://127.0.0.1/x'", &["line 2"]),
    ] {
        write_list(&env, list);
        let failed = env
            .run(&["image", "import", "own"])
            .ends_with(Exit::Usage)
            .stderr;
        assert!(
            expected.iter().all(|part| failed.contains(part)),
            "{list}: {failed}"
        );
    }

    env.run(&["image", "import", &env.disk("tiny.raw", 1)])
        .succeeds();
    assert!(
        env.run(&["vm", "create", "web", "--image", "tiny"])
            .succeeds()
            .stderr
            .contains("line 2")
    );
}
