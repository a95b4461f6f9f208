//! Points of disks: as QEMU exports them, as nodes send them, and as targets store them.

use serde_json::{Value, json};

type Examples = Vec<(String, Vec<u8>)>;

const HASH: &str = "0707070707070707070707070707070707070707070707070707070707070707";
const ID: &str = "03030303030303030303030303030303";
const POINT: &str = "0505050505050505";

pub(crate) fn disk_log(requests: &[u8]) -> Result<Vec<u8>, String> {
    for range in blixard_hypervisor::decoders::disk_log(requests)? {
        assert!(!range.is_empty(), "{range:?} changes nothing");
    }
    Ok(Vec::new())
}

pub(crate) fn disk_log_examples() -> Examples {
    let request = |command: u32, offset: u64, content: &[u8]| {
        let head = [0x2560_9513, command, 0, 1].map(u32::to_be_bytes);
        let length = (content.len() as u32).to_be_bytes();
        [head.as_flattened(), &offset.to_be_bytes(), &length, content].concat()
    };
    let header = |sector: u64, sectors: u64, flags: u64| {
        let mut header = [sector, sectors, flags].map(u64::to_le_bytes).concat();
        header.resize(512, 0);
        header
    };
    let end = request(2, 0, &[]);
    let write_in_parts = [
        request(1, 512, &[header(8, 2, 0), vec![7; 512]].concat()),
        request(1, 1536, &[8; 512]),
        end.clone(),
    ];
    let discard_and_flush = [
        request(1, 2048, &header(0, 512, 4)),
        request(1, 2560, &header(0, 0, 1)),
        end,
    ];
    vec![
        ("write".to_owned(), write_in_parts.concat()),
        ("discard".to_owned(), discard_and_flush.concat()),
    ]
}

pub(crate) fn disk_server(replies: &[u8]) -> Result<Vec<u8>, String> {
    let mut end = 0;
    for range in blixard_hypervisor::decoders::disk_server(replies)? {
        assert!(
            range.start == end && range.end > end,
            "{range:?} after {end}"
        );
        end = range.end;
    }
    assert_eq!(end, 4096, "the ranges do not cover the query");
    Ok(Vec::new())
}

pub(crate) fn disk_server_examples() -> Examples {
    let option_reply = |option: u32, kind: u32, content: &[u8]| {
        let numbers = [option, kind, content.len() as u32].map(u32::to_be_bytes);
        let magic = 0x0003_e889_0455_65a9_u64.to_be_bytes();
        [&magic[..], numbers.as_flattened(), content].concat()
    };
    let last_reply = |kind: u32, content: &[u8]| {
        let numbers = [0x668e_33ef, 1 << 16 | kind, 0, 0, content.len() as u32];
        [numbers.map(u32::to_be_bytes).as_flattened(), content].concat()
    };
    let extents = [2_u32, 1024, 0, 8192, 3].map(u32::to_be_bytes);
    let replies = [
        b"NBDMAGICIHAVEOPT\0\x03".to_vec(),
        option_reply(8, 1, &[]),
        option_reply(10, 4, b"\0\0\0\x01qemu:allocation-depth"),
        option_reply(10, 4, b"\0\0\0\x02base:allocation"),
        option_reply(10, 1, &[]),
        option_reply(7, 3, &[0, 0, 0, 0, 0, 0, 0, 16, 0, 0, 0, 1]),
        option_reply(7, 1, &[]),
        last_reply(5, extents.as_flattened()),
        last_reply(1, b"\0\0\0\0\0\0\0\0contents"),
        last_reply(0, &[]),
    ];
    vec![("session".into(), replies.concat())]
}

/// Checks that no chunk of a list is beyond the end of its file.
pub(crate) fn check_list(_input: &[u8], encoded: &[u8]) -> Result<(), String> {
    let mut file_bytes = 0;
    for line in String::from_utf8_lossy(encoded).lines() {
        let number = |word: &str| word.parse::<u128>().map_err(|_| format!("{line:?}"));
        match Vec::from_iter(line.split(' '))[..] {
            ["file", _, bytes] => file_bytes = number(bytes)?,
            [chunk, _] if number(chunk)? << 20 < file_bytes => {}
            _ => return Err(format!("{line:?} is no chunk of its file")),
        }
    }
    Ok(())
}

pub(crate) fn list_examples() -> Examples {
    let list = format!("file disk0 3145729\n0 {HASH}\n3 zeros\nfile volume-data 512\n0 zeros\n");
    vec![("disk_and_volume".into(), list.into())]
}

pub(crate) fn manifest_examples() -> Examples {
    let disk = json!({ "part": { "hash": HASH, "bytes": 65536 }, "format": "raw", "virtual_bytes": 65536 });
    let manifest = json!({
        "format": 1,
        "point": {
            "id": POINT,
            "created_at": 1_700_000_000_000_u64,
            "consistency": "stopped",
            "disk_bytes": 4_194_304,
            "data_bytes": 2_097_152,
            "added_bytes": 167,
            "volumes": [{ "serial": "data", "size": "2M" }],
        },
        "is_scheduled": false,
        "mark": POINT,
        "vm": {
            "id": ID,
            "name": "db",
            "definition": { "name": "db", "image": "debian", "memory": "64M", "volumes": ["data"] },
            "files": [],
            "image": { "disk": disk },
            "boot_mode": { "firmware": "bios", "cdrom": false },
            "login": null,
        },
        "list_hash": HASH,
    });
    vec![("backup".into(), manifest.to_string().into())]
}

pub(crate) fn frame_examples() -> Examples {
    let frame = |kind: u8, number: u64, content: &[u8]| {
        let length = (content.len() as u32).to_be_bytes();
        [&[kind][..], &number.to_be_bytes(), &length, content].concat()
    };
    // A frame of zstd with one block, which repeats a byte 200 times.
    let compressed = [0x28, 0xb5, 0x2f, 0xfd, 0x20, 200, 0x43, 0x06, 0x00, b'x'];
    let frames = [
        frame(2, 0, b"variables"),
        frame(3, 4 << 20, b"\0\0\0\0\0\0\0\x03data"),
        frame(0x84, 0, &compressed),
        frame(5, 1, &[]),
        frame(7, 4096, b"part"),
        frame(0, 0, &[]),
    ];
    vec![("point".into(), frames.concat())]
}

fn messages<const N: usize>(messages: [(&str, Value); N]) -> Examples {
    let counted = |(name, message): (&str, Value)| {
        let json = message.to_string();
        let length = (json.len() as u32).to_be_bytes();
        (name.to_owned(), [&length[..], json.as_bytes()].concat())
    };
    messages.map(counted).into()
}

fn point_info() -> Value {
    json!({ "mark": POINT, "at": 1_700_000_000_000_u64, "version": HASH, "login": null })
}

pub(crate) fn request_examples() -> Examples {
    let held = json!({ ID: { "mark": POINT, "hashes": [[3, [1, 2]]] } });
    let news = json!({ "point": point_info(), "delay": "the disk is full", "has_failed": true });
    messages([
        (
            "point",
            json!({ "point": { "group": ID, "disks": [ID], "held": held } }),
        ),
        (
            "confirm",
            json!({ "confirm": { "group": ID, "news": news } }),
        ),
        ("channel", json!({ "channel": { "of": 4, "number": 2 } })),
        ("complete", json!({ "complete": { "vm": ID, "id": POINT } })),
        (
            "empty_trash",
            json!({ "empty_trash": { "items": [[POINT, ID]] } }),
        ),
    ])
}

pub(crate) fn answer_examples() -> Examples {
    let status =
        json!({ "point": point_info(), "age_ms": 900, "replicas": [], "snapshots": [POINT] });
    messages([
        ("point", json!({ "Ok": point_info() })),
        ("status", json!({ "Ok": status })),
        ("failure", json!({ "Err": "the disk is missing" })),
    ])
}
