//! Checks of accepted inputs that do not use the decoders. An error describes the broken property.

use blixard_core::{Change, Command, State};
use blixard_node::config::NodeConfig;
use blixard_node::transport::{PeerAddress, Ticket};
use serde_json::Value;

type CheckResult = Result<(), String>;

/// Largest number of nodes in a ticket.
const TICKET_PEERS_MAX: usize = 16;
/// Highest UDP port for a node. The HTTP port is 1000 higher.
const PORT_MAX: u16 = 64_535;
/// Size limit of a frame between members.
const FRAME_BYTES_MAX: usize = 16 << 20;

fn ensure(condition: bool, error: &str) -> CheckResult {
    if condition {
        Ok(())
    } else {
        Err(error.to_owned())
    }
}

/// Returns the input from a position on, or nothing when it is shorter.
fn from(input: &[u8], at: usize) -> &[u8] {
    input.get(at..).unwrap_or_default()
}

/// Parses the input as JSON. Returns `None` when a field that the decoders skip contains invalid Unicode, because they
/// do not check skipped text.
fn json(input: &[u8]) -> Option<Value> {
    serde_json::from_slice(input).ok()
}

/// Returns true for a string of exactly `digits` hexadecimal digits.
fn is_hex(value: &Value, digits: usize) -> bool {
    value.as_str().is_some_and(|text| {
        text.len() == digits && text.bytes().all(|byte| byte.is_ascii_hexdigit())
    })
}

/// Returns true for a name that file systems, guests and terminals all accept.
fn is_name(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let edges = [text.as_bytes().first(), text.as_bytes().last()];
    edges
        .into_iter()
        .all(|edge| edge.is_some_and(|byte| is_plain(*byte)))
        && text.len() <= 63
        && text
            .bytes()
            .all(|byte| is_plain(byte) || b"-._".contains(&byte))
}

fn keys(input: &[u8], node: &str, cluster: &str) -> CheckResult {
    let Some(value) = json(input) else {
        return Ok(());
    };
    ensure(is_hex(&value[node], 64), "the key of its node is missing")?;
    ensure(
        is_hex(&value[cluster], 64),
        "the key of its cluster is missing",
    )
}

pub(crate) fn bootstrap(input: &[u8], _: &[u8]) -> CheckResult {
    keys(input, "p2p_node_id", "cluster_id")
}

pub(crate) fn registry(input: &[u8], _: &[u8]) -> CheckResult {
    keys(input, "endpoint_id", "cluster_id")
}

pub(crate) fn catalog_record(input: &[u8], _: &[u8]) -> CheckResult {
    ensure(input.len() <= 32 << 10, "it is too long")?;
    let Some(value) = json(input) else {
        return Ok(());
    };
    let manifest = value["manifest"].as_object().ok_or("it has no manifest")?;
    ensure(manifest.len() == 1, "its manifest does not have one kind")?;
    ensure(
        value["note"]
            .as_str()
            .is_none_or(|note| note.chars().count() <= 1000),
        "its note is too long",
    )
}

pub(crate) fn document_ticket(input: &[u8], encoded: &[u8]) -> CheckResult {
    ensure(
        encoded.len() <= input.len(),
        "its encoding is longer than the input",
    )?;
    let (nodes, _, name, right, _): (Vec<PeerAddress>, [u8; 32], String, u8, [u8; 32]) =
        postcard::from_bytes(encoded).map_err(|error| error.to_string())?;
    ensure(
        (1..=8).contains(&nodes.len()),
        "it has no node, or too many",
    )?;
    ensure(
        !name.contains(['/', '\0']) && !name.is_empty() && right <= 1,
        "its document name or access right is invalid",
    )
}

pub(crate) fn document_request(input: &[u8], encoded: &[u8]) -> CheckResult {
    ensure(
        encoded.len() <= input.len() && input.starts_with(&encoded[..32]),
        "its secret differs from the input",
    )?;
    match encoded[32] {
        // The length of the checksums takes two bytes.
        0 => ensure(
            encoded.len() > 32 + 3 + 1024 && encoded[33..35] == [0x80, 0x08],
            "checksums are missing",
        ),
        1 => ensure(encoded.len() > 65, "it has no key or no hash"),
        // The two signatures are followed by the name of the entry, which contains at least two keys.
        2 => ensure(
            encoded.len() > 33 + 128 + 64,
            "its entry is cut within its name",
        ),
        _ => Err("its request type is unknown".to_owned()),
    }
}

pub(crate) fn document_answer(input: &[u8], encoded: &[u8]) -> CheckResult {
    ensure(
        encoded.len() <= input.len() && encoded[0] <= 2,
        "its answer type is unknown",
    )
}

/// Returns true when all of the concatenated keys are different.
fn are_different(keys: &[u8]) -> bool {
    let keys: Vec<&[u8]> = keys.chunks(32).collect();
    keys.iter()
        .all(|key| keys.iter().filter(|other| *other == key).count() == 1)
}

pub(crate) fn hop_request(_: &[u8], encoded: &[u8]) -> CheckResult {
    match encoded[0] {
        0 => ensure(
            encoded[33] <= 64 && encoded.last().is_some_and(|further| *further < 3),
            "it names too many members, or is forwarded too often",
        ),
        1 => ensure(
            (3..=5).contains(&encoded[1]) && are_different(&encoded[2..]),
            "its route is too long, or has a loop",
        ),
        _ => Err("its request type is unknown".to_owned()),
    }
}

pub(crate) fn hop_answer(_: &[u8], encoded: &[u8]) -> CheckResult {
    let reached = encoded[0] == 1;
    ensure(
        !reached
            || (encoded[1] <= 2 && are_different(&encoded[2..2 + 32 * usize::from(encoded[1])])),
        "its route has a loop",
    )
}

pub(crate) fn hop_frames(input: &[u8], encoded: &[u8]) -> CheckResult {
    ensure(
        input.starts_with(encoded),
        "its packets differ from the input",
    )
}

pub(crate) fn document_key(input: &[u8], encoded: &[u8]) -> CheckResult {
    ensure(input == encoded, "its encoding differs from the input")?;
    ensure(
        input.len() <= 256 && input.ends_with(b"\0"),
        "it has no end, or is too long",
    )?;
    let text = std::str::from_utf8(&input[..input.len() - 1]).map_err(|error| error.to_string())?;
    // As for a file system, no part of the path may be empty, `.` or `..`.
    let is_plain_name = |part: &str| !part.is_empty() && part != "." && part != "..";
    ensure(
        text.split('/').all(is_plain_name) && !text.contains(['\\', '\0']),
        "it leads out of its folder",
    )
}

pub(crate) fn order(input: &[u8], _: &[u8]) -> CheckResult {
    let Some(value) = json(input) else {
        return Ok(());
    };
    // serde also reads the fields of an object from an array of their values.
    let field = |name: &str, place: usize| {
        if value.is_array() {
            &value[place]
        } else {
            &value[name]
        }
    };
    match field("order", 0).as_str() {
        Some("stop") => ensure(field("timeout_ms", 1).is_u64(), "a stop has no timeout"),
        Some("kill" | "settle") => Ok(()),
        _ => Err("its order is unknown".to_owned()),
    }
}

pub(crate) fn chunk_index(input: &[u8], encoded: &[u8]) -> CheckResult {
    ensure(input == encoded, "its encoding differs from the input")?;
    let mut rest = from(input, 33);
    let mut number = |skips_print: bool| {
        let bytes = rest
            .iter()
            .position(|byte| byte & 0x80 == 0)
            .map_or(rest.len(), |last| last + 1);
        let value = rest[..bytes]
            .iter()
            .rev()
            .fold(0_u128, |value, byte| value << 7 | u128::from(byte & 0x7f));
        rest = from(
            rest,
            bytes + if skips_print && value & 1 == 0 { 8 } else { 0 },
        );
        (value, rest.is_empty())
    };
    let (blob_bytes, mut is_end) = number(false);
    let mut bytes = 0;
    while !is_end {
        let (chunk, is_last) = number(true);
        bytes += chunk >> 1;
        is_end = is_last;
    }
    ensure(
        bytes == blob_bytes,
        "the sizes of its chunks do not add up to the size of its blob",
    )
}

pub(crate) fn batch(input: &[u8], _: &[u8]) -> CheckResult {
    let is_known = matches!(input, [1 | 2, ..] | [4, 0 | 1, ..]);
    ensure(is_known, "its format number or its flag is wrong")
}

pub(crate) fn command(input: &[u8], _: &[u8]) -> CheckResult {
    ensure(matches!(input, [1 | 2, ..]), "its format number is wrong")?;
    match Command::decode(input)
        .map_err(|error| error.to_string())?
        .change
    {
        Change::CreateVm { name, .. } => ensure(is_name(name.as_str()), "the vm's name is invalid"),
        Change::AddImage(image) => {
            ensure(is_name(image.name.as_str()), "the image's name is invalid")
        }
        _ => Ok(()),
    }
}

pub(crate) fn state(input: &[u8], _: &[u8]) -> CheckResult {
    ensure(matches!(input, [1 | 2, ..]), "its format number is wrong")?;
    let state = State::decode(input).map_err(|error| error.to_string())?;
    let mut names = state
        .vms
        .values()
        .map(|vm| vm.name.as_str())
        .chain(state.images.values().map(|i| i.name.as_str()));
    ensure(names.all(is_name), "it has an invalid name")
}

pub(crate) fn config(_: &[u8], encoded: &[u8]) -> CheckResult {
    let config: NodeConfig =
        toml::from_str(&String::from_utf8_lossy(encoded)).map_err(|error| error.to_string())?;
    let [beat, least, most] = [
        config.raft.heartbeat_ms,
        config.raft.election_min_ms,
        config.raft.election_max_ms,
    ];
    ensure(config.id.0 > 0, "the node id is 0")?;
    ensure(
        (1..=PORT_MAX).contains(&config.bind.port()),
        "no port is left for HTTP",
    )?;
    ensure(
        beat > 0 && u128::from(least) >= 2 * u128::from(beat) && most > least,
        "the election timeouts do not fit the heartbeat interval",
    )?;
    ensure(
        config.raft.snapshot_entries > 0,
        "the interval of snapshots is 0",
    )
}

fn check_ticket(ticket: &Ticket) -> CheckResult {
    ensure(
        ticket.peers.len() <= TICKET_PEERS_MAX,
        "it names too many nodes",
    )
}

pub(crate) fn ticket(input: &[u8], encoded: &[u8]) -> CheckResult {
    let text = String::from_utf8_lossy(input);
    let letters_and_digits: Vec<u8> = input
        .iter()
        .copied()
        .filter(u8::is_ascii_alphanumeric)
        .collect();
    ensure(
        letters_and_digits.eq_ignore_ascii_case(encoded),
        "its encoding differs from the input",
    )?;
    check_ticket(&text.parse().map_err(|error| format!("{error}"))?)
}

pub(crate) fn ticket_content(input: &[u8], encoded: &[u8]) -> CheckResult {
    ensure(
        encoded.len() <= input.len(),
        "its encoding is longer than the input",
    )?;
    check_ticket(&postcard::from_bytes(encoded).map_err(|error| error.to_string())?)
}

pub(crate) fn share_ticket(input: &[u8], encoded: &[u8]) -> CheckResult {
    ensure(
        encoded.len() <= input.len(),
        "its encoding is longer than the input",
    )?;
    // The ticket ends with the length of the listing, which the receiver reads into memory.
    let (_, _, (_, bytes)): (PeerAddress, [u8; 32], ([u8; 32], u64)) =
        postcard::from_bytes(encoded).map_err(|error| error.to_string())?;
    ensure(
        (1..=16 << 20).contains(&bytes),
        "the length of its listing is 0 or too large",
    )
}

pub(crate) fn share_request(input: &[u8], encoded: &[u8]) -> CheckResult {
    ensure(
        encoded.len() <= input.len() && input.starts_with(&encoded[..32]),
        "its secret differs from the input",
    )?;
    ensure(encoded[32] <= 1, "its request type is unknown")
}

/// Decodes the entries of a listing. The number of the entry's type comes before the fields of that type.
fn listed(mut rest: &[u8]) -> Result<Vec<(String, Option<String>)>, String> {
    fn take<'a, T: serde::Deserialize<'a>>(rest: &mut &'a [u8]) -> Result<T, String> {
        let (value, left) = postcard::take_from_bytes(rest).map_err(|error| error.to_string())?;
        *rest = left;
        Ok(value)
    }
    let text = |bytes: &[u8]| {
        bytes
            .iter()
            .map(|byte| char::from(*byte))
            .collect::<String>()
    };
    let _name: &[u8] = take(&mut rest)?;
    let count: usize = take(&mut rest)?;
    let mut entries = Vec::new();
    for _ in 0..count {
        let (path, _mode, kind): (&[u8], u32, u8) = take(&mut rest)?;
        let target = match kind {
            0 => None,
            1 => take::<u64>(&mut rest).map(|_| None)?,
            _ => Some(text(take::<&[u8]>(&mut rest)?)),
        };
        entries.push((text(path), target));
    }
    Ok(entries)
}

pub(crate) fn share_listing(_: &[u8], encoded: &[u8]) -> CheckResult {
    let entries = listed(encoded.get(1..).unwrap_or_default())?;
    let mut seen = std::collections::BTreeMap::new();
    for (path, target) in &entries[1..] {
        // As for a file system, no part of the path may be empty, `.` or `..`.
        let is_plain_name = |part: &str| !part.is_empty() && part != "." && part != "..";
        ensure(
            path.split('/').all(is_plain_name) && !path.contains('\0'),
            "a path leads out of its folder",
        )?;
        ensure(
            seen.insert(path.as_str(), target.is_some()).is_none(),
            "a path is repeated",
        )?;
        for (at, _) in path.match_indices('/') {
            ensure(
                seen.get(&path[..at]) == Some(&false),
                "the parent of a path is a link or missing",
            )?;
        }
        let Some(target) = target else { continue };
        // The target is followed part by part from the link's folder. Any name but `..` may itself be a link to the top
        // of the share, so the depth after it counts as 0.
        let mut depth = path.matches('/').count();
        ensure(
            !target.starts_with('/') && !target.is_empty(),
            "the target of a link is absolute or empty",
        )?;
        for part in target.split('/') {
            match part {
                ".." => {
                    depth = depth
                        .checked_sub(1)
                        .ok_or("a link leads out of the share")?
                }
                "" | "." => {}
                _ => depth = 0,
            }
        }
    }
    Ok(())
}

pub(crate) fn trace(input: &[u8], encoded: &[u8]) -> CheckResult {
    // Only one of the flags at the end has a meaning, and it is always set.
    let ids = |bytes: &[u8]| bytes.get(..53).map(<[u8]>::to_ascii_lowercase);
    ensure(
        input.len() == 55 && ids(input).is_some() && ids(input) == ids(encoded),
        "its ids differ from the input",
    )
}

pub(crate) fn request(input: &[u8], _: &[u8]) -> CheckResult {
    let known = [&b"GET /"[..], b"PUT /", b"POST /", b"DELETE /", b"HEAD /"];
    // Empty lines before a request are skipped, and the target may be a full URL instead of a path.
    let start = input
        .iter()
        .position(|byte| !b"\r\n".contains(byte))
        .unwrap_or(0);
    let line = from(input, start);
    let names_host = line
        .split(|byte| *byte == b' ')
        .nth(1)
        .is_some_and(|target| target.windows(3).any(|w| w == b"://"));
    ensure(
        names_host || known.iter().any(|method| line.starts_with(method)),
        "it is not an HTTP request",
    )
}

pub(crate) fn raft_stream(input: &[u8], encoded: &[u8]) -> CheckResult {
    ensure(
        encoded.len() <= input.len(),
        "its encoding is longer than the input",
    )?;
    let Some(head) = input.first_chunk::<4>() else {
        return ensure(input.is_empty(), "it is cut within a frame");
    };
    let bytes = u32::from_le_bytes(*head) as usize;
    ensure(
        bytes <= FRAME_BYTES_MAX && bytes <= input.len() - 4,
        "its first frame is too long or incomplete",
    )
}

pub(crate) fn kernel(input: &[u8], _: &[u8]) -> CheckResult {
    let is_bzimage =
        from(input, 0x202).starts_with(b"HdrS") && from(input, 510).starts_with(&[0x55, 0xaa]);
    let names_entry = || input.windows(4).any(|word| word == b"Xen\0");
    let is_elf = input.starts_with(b"\x7fELF\x02\x01") && from(input, 18).starts_with(&[62, 0]);
    ensure(is_bzimage || is_elf && names_entry(), "it is not a kernel")
}

/// Reads a big-endian number of at most 8 bytes.
fn big_endian(input: &[u8], at: u64, bytes: usize) -> Result<u64, String> {
    let field = usize::try_from(at)
        .ok()
        .and_then(|at| input.get(at..)?.get(..bytes));
    let field = field.ok_or_else(|| format!("it is cut off before {at}"))?;
    Ok(field
        .iter()
        .fold(0, |value, byte| value << 8 | u64::from(*byte)))
}

pub(crate) fn disk(input: &[u8], _: &[u8]) -> CheckResult {
    if !input.starts_with(b"QFI\xfb") {
        return ensure(
            input.len() >= 512 && input.len().is_multiple_of(512),
            "its size is not a multiple of a sector",
        );
    }
    ensure(big_endian(input, 8, 8)? == 0, "it names a backing file")?;
    ensure(big_endian(input, 32, 4)? == 0, "it is encrypted")?;
    let is_newer = big_endian(input, 4, 4)? == 3;
    let features = if is_newer {
        big_endian(input, 72, 8)?
    } else {
        0
    };
    ensure(
        features & 0b111 == 0,
        "it is dirty or corrupt, or its data is in another file",
    )?;
    ensure(features >> 5 == 0, "it needs unknown features")?;
    let cluster = 1_u64 << big_endian(input, 20, 4)?.min(63);
    let entry_bytes = if features & 0b1_0000 == 0 { 8 } else { 16 };
    let disk_bytes = big_endian(input, 24, 8)?;
    let l1 = big_endian(input, 40, 8)?;
    let mapped_by_one = u128::from(cluster) * u128::from(cluster / entry_bytes);
    ensure(
        mapped_by_one * u128::from(big_endian(input, 36, 4)?) >= u128::from(disk_bytes),
        "its tables are too small for its disk",
    )?;
    let end = input.len() as u64;
    for l1_index in 0..big_endian(input, 36, 4)? {
        let table = big_endian(input, l1 + l1_index * 8, 8)? & 0x00ff_ffff_ffff_fe00;
        if table == 0 {
            continue;
        }
        for l2_index in 0..cluster / entry_bytes {
            let entry = big_endian(input, table + l2_index * entry_bytes, 8)?;
            let is_compressed = entry >> 62 & 1 == 1;
            let data = entry & 0x00ff_ffff_ffff_fe00;
            ensure(
                is_compressed || data <= end,
                "its data is beyond the end of the file",
            )?;
        }
    }
    Ok(())
}
