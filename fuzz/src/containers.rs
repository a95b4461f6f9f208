//! The layers of containers, and the documents of their registries.

use blixard_containers::decoders;
use serde_json::json;

type Examples = Vec<(String, Vec<u8>)>;

const BLOCK_BYTES: usize = 512;
/// Positions in the header of a tar archive.
const CHECKSUM: std::ops::Range<usize> = 148..156;
const MAGIC_AT: usize = 257;

/// Takes a tar archive. A fuzzer rarely finds the checksum of a header, so each one is corrected.
pub(crate) fn layer(input: &[u8]) -> Result<Vec<u8>, String> {
    // Longer inputs only repeat what shorter ones reach.
    let mut archive = input[..input.len().min(64 << 10)].to_vec();
    for block in archive.as_chunks_mut::<BLOCK_BYTES>().0 {
        if block[MAGIC_AT..].starts_with(b"ustar") {
            block[CHECKSUM].fill(b' ');
            let sum: u32 = block.iter().copied().map(u32::from).sum();
            block[CHECKSUM].copy_from_slice(format!("{sum:07o}\0").as_bytes());
        }
    }
    decoders::layer(&archive).map(|()| Vec::new())
}

fn entry(path: &str, kind: &str, target: &str, content: &str) -> Vec<u8> {
    let size = format!("{:011o}", content.len());
    let fields = [
        (0, path),
        (100, "0000755"),
        (124, &size),
        (156, kind),
        (157, target),
        (MAGIC_AT, "ustar\x0000"),
        (329, "1"),
        (337, "3"),
    ];
    let mut bytes = vec![0; BLOCK_BYTES];
    for (at, text) in fields {
        bytes[at..at + text.len()].copy_from_slice(text.as_bytes());
    }
    bytes.extend(content.bytes());
    bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
    bytes
}

pub(crate) fn layer_examples() -> Examples {
    let extended = "25 SCHILY.xattr.user.a=b\n14 mtime=7.25\n12 path=a/b\n";
    let examples = [
        (
            "extended",
            vec![entry("x", "x", "", extended), entry("a", "0", "", "text")],
        ),
        (
            "links",
            vec![
                entry("a", "2", "../b/c", ""),
                entry("a/d", "3", "", ""),
                entry("e", "1", "a/d", ""),
            ],
        ),
        (
            "long_name",
            vec![entry("x", "L", "", "a/b/c"), entry("a", "5", "", "")],
        ),
        (
            "whiteouts",
            vec![
                entry("a/b", "6", "", ""),
                entry("a/.wh.b", "0", "", ""),
                entry(".wh..wh..opq", "0", "", ""),
            ],
        ),
    ];
    examples
        .map(|(name, entries)| (name.to_owned(), entries.concat()))
        .into()
}

pub(crate) fn document(content: &[u8]) -> Result<Vec<u8>, String> {
    decoders::document(content).map(|()| Vec::new())
}

pub(crate) fn document_examples() -> Examples {
    let digest = format!("sha256:{}", "a".repeat(64));
    let platform = json!({ "os": "linux", "architecture": "arm64", "variant": "v8" });
    let config = json!({ "mediaType": "application/vnd.oci.image.config.v1+json", "digest": digest, "size": 2 });
    let process = json!({ "User": "a:b", "Env": ["a:x:1:2::/:", "b:x:3:a"], "Cmd": ["/a"], "Entrypoint": null });
    let examples = [
        (
            "index",
            json!({ "schemaVersion": 2, "manifests": [{ "digest": digest, "size": 1, "platform": platform }] }),
        ),
        (
            "manifest",
            json!({ "schemaVersion": 2, "config": config, "layers": [{ "digest": digest, "size": 3 }] }),
        ),
        (
            "settings",
            json!({ "os": "linux", "config": process, "rootfs": { "diff_ids": [digest] } }),
        ),
    ];
    examples
        .map(|(name, value)| (name.to_owned(), value.to_string().into()))
        .into()
}
