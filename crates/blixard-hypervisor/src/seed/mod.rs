//! Writes the first-boot configuration for cloud-init's NoCloud source: a FAT disk with the label CIDATA.

mod network;

use std::io::{self, Cursor, Write};
use std::path::Path;

use data_encoding::BASE64_MIME;
use serde_json::json;

use crate::folder::replace_file;
use crate::launch::{Launch, NetworkCard};
use crate::spec::Seed;
use crate::workload::REPLACE_INIT;

/// Size of the seed disk. It exceeds the largest user data, keys and files that a spec may have.
pub(crate) const SEED_BYTES: usize = 1 << 20;
/// Volume id of the file system. cloud-init finds the disk by its label, and a fixed id gives equal seeds equal bytes.
const VOLUME_ID: u32 = 0x0b11_a4d0;

/// Address that connections from the host's loopback interface have in the guest.
const HOST_IN_GUEST: &str = "10.0.2.2";
/// Script that lets root log in where the image would refuse or delay that.
const LOGIN_SCRIPT: &str = include_str!("allow-login.sh");
/// Script that installs the guest agent, at each boot while it is missing.
const AGENT_SCRIPT: &str = include_str!("install-guest-agent.sh");

/// Writes the seed disk of a launch to `path`.
pub(crate) fn write(path: &Path, seed: &Seed, launch: &Launch) -> io::Result<()> {
    let authority = launch.login_authority.as_deref();
    let mut disk = disk(seed, authority, &launch.network_cards)?;
    if let Some(workload) = &launch.workload {
        // The init of a container reads no YAML.
        let volume = fatfs::FileSystem::new(Cursor::new(&mut disk), fatfs::FsOptions::new())?;
        let root = volume.root_dir();
        let mut script =
            workload.assignments(&seed.files, network::card_lines(&launch.network_cards));
        if !workload.init_scripts.is_empty() {
            script.insert_str(0, REPLACE_INIT);
            let folder = root.create_dir("init")?;
            for (name, text) in workload.init_scripts {
                folder.create_file(name)?.write_all(text.as_bytes())?;
            }
        }
        root.create_file("workload")?.write_all(script.as_bytes())?;
        root.create_file("authority")?
            .write_all(authority.map(authority_line).unwrap_or_default().as_bytes())?;
    }
    replace_file(path, &disk)
}

/// Returns the line of `authorized_keys` that accepts the certificates of an authority through a tunnel.
fn authority_line(authority: &str) -> String {
    format!("\ncert-authority,from=\"{HOST_IN_GUEST}\" {authority}\n")
}

/// Builds the content of the seed disk. `authority` is the public ssh key whose certificates may log in as root.
fn disk(seed: &Seed, authority: Option<&str>, cards: &[NetworkCard]) -> io::Result<Vec<u8>> {
    let mut disk = Cursor::new(vec![0; SEED_BYTES]);
    let options = fatfs::FormatVolumeOptions::new()
        .volume_label(*b"CIDATA     ")
        .volume_id(VOLUME_ID);
    fatfs::format_volume(&mut disk, options)?;
    {
        let volume = fatfs::FileSystem::new(&mut disk, fatfs::FsOptions::new())?;
        let root = volume.root_dir();
        root.create_file("meta-data")?
            .write_all(meta_data(seed).as_bytes())?;
        let network = network::config(cards);
        if let Some(network) = &network {
            root.create_file("network-config")?
                .write_all(network.as_bytes())?;
        }
        // NoCloud ignores a disk without this file.
        let user_data = seed.user_data.as_deref().unwrap_or("#cloud-config\n{}\n");
        match files_config(seed, authority, network.is_some()) {
            Some(files) if may_hide_files(user_data) => {
                root.create_file("user-data")?
                    .write_all(with_files(user_data, &files).as_bytes())?;
            }
            files => {
                root.create_file("user-data")?
                    .write_all(user_data.as_bytes())?;
                if let Some(files) = files {
                    root.create_file("vendor-data")?
                        .write_all(files.as_bytes())?;
                }
            }
        }
    }
    Ok(disk.into_inner())
}

/// Returns the metadata. SSH keys go here, because the user data belongs to the user and can have any type. The text is
/// YAML with JSON values and one field per line, so that a guest without a YAML parser can find its name.
fn meta_data(seed: &Seed) -> String {
    let fields = [
        ("instance-id", json!(seed.instance_id)),
        ("local-hostname", json!(seed.hostname)),
        ("public-keys", json!(seed.ssh_keys)),
    ];
    fields
        .map(|(name, value)| format!("{name}: {value}\n"))
        .concat()
}

/// Returns true when cloud-init might ignore files or commands in the vendor data: it uses vendor data only for keys that the user
/// data lacks, and the user data can switch vendor data off. Encoded parts and included data can hide both.
fn may_hide_files(user_data: &str) -> bool {
    let words = [
        "write_files",
        "bootcmd",
        "vendor_data",
        "#include",
        "#cloud-config-archive",
    ];
    is_mime(user_data) || words.iter().any(|word| user_data.contains(word))
}

/// Returns true for a MIME message, which cloud-init recognises by its headers.
fn is_mime(user_data: &str) -> bool {
    let head: String = user_data.chars().take(4096).collect();
    head.to_ascii_lowercase().contains("mime-version:")
}

/// Returns the files as a cloud-init configuration. It goes into the vendor data if the user data allows that, so that
/// the user data stays unchanged.
fn files_config(seed: &Seed, authority: Option<&str>, has_lan: bool) -> Option<String> {
    let mut files = Vec::new();
    for file in &seed.files {
        files.push(json!({ "path": file.path, "encoding": "b64", "content": file.content_base64 }));
    }
    if let Some(authority) = authority {
        let line = authority_line(authority);
        files.push(
            json!({ "path": "/root/.ssh/authorized_keys", "content": line, "append": true, "permissions": "0600" }),
        );
        let script = "/var/lib/cloud/scripts/per-boot/blixard-guest-agent";
        files.push(json!({ "path": script, "content": AGENT_SCRIPT, "permissions": "0755" }));
    }
    if files.is_empty() && !has_lan {
        return None;
    }

    let mut config = json!({ "write_files": files, "merge_how": "dict(no_replace,recurse_list)+list(append)+str()" });
    if authority.is_some() {
        config["bootcmd"] = json!([["sh", "-c", LOGIN_SCRIPT]]);
    }
    if has_lan {
        // A changed address then takes effect at the next start.
        config["updates"] = json!({ "network": { "when": ["boot-new-instance", "boot"] } });
    }
    if files.is_empty() {
        // The schema of cloud-init refuses an empty list.
        config.as_object_mut()?.remove("write_files");
    }
    Some(format!("#cloud-config\n{config}\n"))
}

/// Combines the user data and the files as two parts of one MIME message. cloud-init joins their lists.
fn with_files(user_data: &str, files: &str) -> String {
    let mut boundary = "part".to_owned();
    while user_data.contains(&boundary) {
        boundary.push('=');
    }

    // A MIME message has its own headers.
    let own = if is_mime(user_data) {
        format!("{user_data}\n")
    } else {
        encoded_part(user_data)
    };
    let files = encoded_part(files);
    format!(
        "MIME-Version: 1.0\nContent-Type: multipart/mixed; boundary=\"{boundary}\"\n\n\
         --{boundary}\n{own}--{boundary}\n{files}--{boundary}--\n"
    )
}

/// Returns a text as a part of a MIME message.
fn encoded_part(text: &str) -> String {
    let text = BASE64_MIME.encode(text.as_bytes());
    // cloud-init detects the type of plain text by its first line.
    format!(
        "Content-Type: text/plain; charset=utf-8\nContent-Transfer-Encoding: base64\n\n{text}\n"
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::Read;

    use super::*;
    use crate::spec::SeedFile;

    type Volume = fatfs::FileSystem<Cursor<Vec<u8>>>;

    fn open(disk: Vec<u8>) -> Volume {
        fatfs::FileSystem::new(Cursor::new(disk), fatfs::FsOptions::new()).unwrap()
    }

    fn read(volume: &Volume, name: &str) -> String {
        let mut text = String::new();
        volume
            .root_dir()
            .open_file(name)
            .unwrap()
            .read_to_string(&mut text)
            .unwrap();
        text
    }

    #[test]
    fn files_of_user_data_and_spec_are_combined() {
        let own = "#cloud-config\nwrite_files:\n- {path: /etc/grüße, content: a}\n";
        let files = vec![SeedFile {
            path: "/etc/app.conf".into(),
            content_base64: "bGV2ZWwgPSAz".into(),
        }];
        let seed = Seed {
            user_data: Some(own.into()),
            files,
            ..Seed::default()
        };
        let volume = open(disk(&seed, None, &[]).unwrap());
        let message = read(&volume, "user-data");
        let parts: Vec<&str> = message.split("--part\n").skip(1).collect();
        let decoded = |part: &str| {
            let (_, body) = part.split_once("\n\n").unwrap();
            let body = body.split("--part").next().unwrap().trim_end_matches('\n');
            String::from_utf8(BASE64_MIME.decode(body.as_bytes()).unwrap()).unwrap()
        };
        assert_eq!(parts.len(), 2);
        assert_eq!(decoded(parts[0]), own);
        assert!(
            decoded(parts[1]).contains("/etc/app.conf")
                && decoded(parts[1]).contains("list(append)")
        );
        assert!(
            volume.root_dir().open_file("vendor-data").is_err(),
            "the files would be written twice"
        );

        // A multipart message becomes one part of the new message.
        let own = format!(
            "Content-Type: multipart/mixed; boundary=\"part\"\nMIME-Version: 1.0\n\n--part\n\n{own}\n--part--"
        );
        let message = with_files(&own, &files_config(&seed, None, false).unwrap());
        assert!(
            message.contains("boundary=\"part=\"\n\n--part=\nContent-Type: multipart/mixed"),
            "{message}"
        );
    }

    #[test]
    fn files_are_joined_with_user_data_that_may_hide_them() {
        let files = vec![SeedFile {
            path: "/etc/app.conf".into(),
            content_base64: "bGV2ZWwgPSAz".into(),
        }];
        let encoded =
            BASE64_MIME.encode(b"#cloud-config\nwrite_files:\n- {path: /etc/other, content: a}\n");
        let mime = format!(
            "Content-Type: multipart/mixed; boundary=\"==1==\"\nMIME-Version: 1.0\n\n--==1==\n\
             Content-Type: text/cloud-config\nContent-Transfer-Encoding: base64\n\n{encoded}\n--==1==--\n"
        );
        for own in [
            mime.as_str(),
            "#cloud-config\nvendor_data: {enabled: false}\n",
            "#cloud-config-archive\n- a: b\n",
        ] {
            let seed = Seed {
                user_data: Some(own.into()),
                files: files.clone(),
                ..Seed::default()
            };
            let volume = open(disk(&seed, None, &[]).unwrap());
            assert_eq!(
                read(&volume, "user-data"),
                with_files(own, &files_config(&seed, None, false).unwrap())
            );
            assert!(volume.root_dir().open_file("vendor-data").is_err(), "{own}");
        }
    }

    #[test]
    fn the_largest_seed_fits_and_reads_back() {
        let seed = Seed {
            hostname: "web".into(),
            user_data: Some("#!/bin/sh\n".repeat(crate::spec::USER_DATA_BYTES_MAX / 10)),
            ssh_keys: vec![
                "ssh-ed25519 AAAA \"me\"".into(),
                "k".repeat(crate::spec::SSH_KEYS_BYTES_MAX - 21),
            ],
            instance_id: "i-1".into(),
            files: vec![
                SeedFile {
                    path: "/etc/app.conf".into(),
                    content_base64: "bGV2ZWwgPSAz".into(),
                },
                SeedFile {
                    path: "/etc/large".into(),
                    content_base64: "A".repeat(crate::spec::SEED_FILES_BYTES_MAX - 35),
                },
            ],
        };
        let bytes = disk(&seed, None, &[]).unwrap();
        let volume = open(bytes);
        assert_eq!(volume.volume_label(), "CIDATA");
        let read = |name: &str| read(&volume, name);
        assert_eq!(Some(read("user-data")), seed.user_data);
        let meta = read("meta-data");
        assert!(
            meta.starts_with("instance-id: \"i-1\"\nlocal-hostname: \"web\"\n"),
            "{meta:.80}"
        );
        assert!(meta.contains(r#"ssh-ed25519 AAAA \"me\""#));
        let vendor = read("vendor-data");
        let json: serde_json::Value =
            serde_json::from_str(vendor.strip_prefix("#cloud-config\n").unwrap()).unwrap();
        let first =
            json!({ "path": "/etc/app.conf", "encoding": "b64", "content": "bGV2ZWwgPSAz" });
        assert_eq!(json["write_files"][0], first);
        assert_eq!(json["write_files"].as_array().unwrap().len(), 2);
    }
}
