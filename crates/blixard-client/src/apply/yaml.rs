//! Finds the places that YAML would read differently from what the author of a file has meant.

use blixard_api::first_boot::has_header;
use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle};

/// Tags of YAML itself that the fields of a file can have.
const KNOWN_TAGS: [&str; 9] = [
    "binary", "bool", "float", "int", "map", "merge", "null", "seq", "str",
];
/// Keys whose value is a mapping.
const MAPPING_KEYS: [&str; 12] = [
    "container",
    "env",
    "first_boot",
    "hardware",
    "hosts",
    "inline_files",
    "labels",
    "mounts",
    "placement",
    "require",
    "shares",
    "sysctls",
];
/// Keys whose value is a list. `vms` is left out on purpose: an empty list lets `--prune` delete all VMs, so the author
/// has to write `[]`.
const LIST_KEYS: [&str; 16] = [
    "allow",
    "cds",
    "devices",
    "disks",
    "domains",
    "files",
    "ignore_policies",
    "lans",
    "pools",
    "ports",
    "publish",
    "read_only",
    "ssh_keys",
    "targets",
    "tmpfs",
    "volumes",
];

/// A tag that other programs give a meaning, such as `!env` or `!vault`.
#[derive(Debug)]
pub(super) struct UnknownTag {
    pub(super) name: String,
    pub(super) line: usize,
}

/// Returns a text in which each list and mapping without entries is written as `[]` or `{}`. YAML reads a key whose
/// entries are all commented out as null. Each line keeps its number.
///
/// # Errors
/// The first unknown tag. The parser would ignore it. All other mistakes are left to the parser.
pub(super) fn with_empty_collections(text: &str) -> Result<String, UnknownTag> {
    let mut completed = String::with_capacity(text.len());
    let mut copied = 0;
    // If the last event was a key of a list or mapping: the text of its empty value, and the offset at which the key
    // ends.
    let mut last_key: Option<(&str, usize)> = None;
    // A policy without labels selects all VMs, so its writer has to say that with `{}`.
    let mut is_in_policies = false;

    for (event, span) in Parser::new_from_str(text).map_while(Result::ok) {
        if let Some(tag) = event.tag()
            && tag.original() != "!"
            && !tag
                .core_suffix()
                .is_some_and(|name| KNOWN_TAGS.contains(&name))
        {
            return Err(UnknownTag {
                name: tag.original(),
                line: span.tag_start().unwrap_or(span.start).line(),
            });
        }

        let key = last_key.take();
        let Event::Scalar {
            value,
            style: ScalarStyle::Plain { .. },
            anchor_id: 0,
            tag: None,
            ..
        } = &event
        else {
            continue;
        };
        if let Some((empty, end)) = key.filter(|_| span.is_empty() || value.is_empty())
            && text[end..].starts_with(':')
        {
            completed += &text[copied..=end];
            completed += empty;
            copied = end + 1;
            continue;
        }
        if span.start.col() == 0 {
            is_in_policies = value == "policies";
        }
        if !is_in_policies {
            last_key = empty_value_of(value).zip(span.end.byte_offset());
        }
    }
    Ok(completed + &text[copied..])
}

fn empty_value_of(key: &str) -> Option<&'static str> {
    if MAPPING_KEYS.contains(&key) {
        return Some(" {}");
    }
    LIST_KEYS.contains(&key).then_some(" []")
}

/// Returns the first line of a script or cloud-config that `>` has joined with the next one. The text must be valid.
pub(super) fn line_of_folded_script(text: &str) -> Option<usize> {
    let lines: Vec<&str> = text.lines().collect();
    for (event, span) in Parser::new_from_str(text).map_while(Result::ok) {
        let Event::Scalar {
            value,
            style: ScalarStyle::Folded { .. },
            ..
        } = event
        else {
            continue;
        };
        let first = value.trim_start().lines().next().unwrap_or_default();
        let line = span.start.line();
        let written = lines
            .get(line.saturating_sub(1))
            .copied()
            .unwrap_or_default();
        if has_header(first) && first.trim() != written.trim() {
            return Some(line);
        }
    }
    None
}
