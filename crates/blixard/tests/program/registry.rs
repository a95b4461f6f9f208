//! The content of a registry of containers, for a test's own server.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

/// Documents and layers by the paths of their requests.
#[derive(Clone, Default)]
pub(crate) struct Registry(pub(crate) BTreeMap<String, Vec<u8>>);

pub(crate) fn digest_of(content: &[u8]) -> String {
    format!(
        "sha256:{}",
        data_encoding::HEXLOWER.encode(&Sha256::digest(content))
    )
}

/// Returns the archive of a folder.
pub(crate) fn layer_of(folder: &Path) -> Vec<u8> {
    let mut tar = Command::new("tar");
    tar.args(["--create", "--owner=0", "--group=0", "."])
        .current_dir(folder);
    let archive = tar.output().unwrap();
    assert!(archive.status.success(), "{archive:?}");
    archive.stdout
}

impl Registry {
    fn add(&mut self, folder: &str, media_type: &str, content: Vec<u8>) -> Value {
        let digest = digest_of(&content);
        let descriptor =
            json!({ "mediaType": media_type, "digest": digest, "size": content.len() });
        self.0.insert(format!("{folder}/{digest}"), content);
        descriptor
    }

    /// Adds an image for amd64 with the tag `latest`, behind an index. Returns the path of its last layer.
    pub(crate) fn push(&mut self, name: &str, process: &Value, archives: &[Vec<u8>]) -> String {
        let blobs = format!("/v2/{name}/blobs");
        let manifests = format!("/v2/{name}/manifests");
        let mut layers = Vec::new();
        for archive in archives {
            let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
            gzip.write_all(archive).unwrap();
            layers.push(self.add(
                &blobs,
                "application/vnd.oci.image.layer.v1.tar+gzip",
                gzip.finish().unwrap(),
            ));
        }

        let digests = Vec::from_iter(archives.iter().map(|archive| digest_of(archive)));
        let config = json!({ "os": "linux", "architecture": "amd64", "config": process, "rootfs": { "diff_ids": digests } });
        let config = self.add(
            &blobs,
            "application/vnd.oci.image.config.v1+json",
            config.to_string().into(),
        );
        let manifest = json!({ "schemaVersion": 2, "config": config, "layers": layers });
        let mut entry = self.add(
            &manifests,
            "application/vnd.oci.image.manifest.v1+json",
            manifest.to_string().into(),
        );
        entry["platform"] = json!({ "os": "linux", "architecture": "amd64" });

        let missing =
            |platform: Value| json!({ "digest": digest_of(b""), "size": 0, "platform": platform });
        let attestation = missing(json!({ "os": "unknown", "architecture": "unknown" }));
        let for_new_processors =
            missing(json!({ "os": "linux", "architecture": "amd64", "variant": "v3" }));
        let index =
            json!({ "schemaVersion": 2, "manifests": [attestation, for_new_processors, entry] })
                .to_string();
        self.add(&manifests, "", index.clone().into());
        self.0.insert(format!("{manifests}/latest"), index.into());
        format!(
            "{blobs}/{}",
            layers.last().unwrap()["digest"].as_str().unwrap()
        )
    }
}
