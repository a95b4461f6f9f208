//! The format of `images.toml` and of the lists that it includes. Every error names its line.

use std::collections::BTreeMap;

use blixard_core::{Architecture, ImageName, Mebibytes};
use serde::Deserialize;
use toml::Spanned;

use crate::error::ImageError;
use crate::releases::Publisher;
use crate::secrets::without_secrets;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct RawList {
    include: Vec<Spanned<String>>,
    debian_mirror: Option<Spanned<String>>,
    plain_http_registries: Vec<String>,
    images: BTreeMap<ImageName, RawEntry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawEntry {
    #[serde(default)]
    description: String,
    url: Spanned<String>,
    checksum: Option<Spanned<String>>,
    follow: Option<Publisher>,
    architecture: Option<Architecture>,
    memory: Option<Spanned<String>>,
    disk: Option<Spanned<String>>,
    cloud_init: Option<bool>,
}

/// Value of a list. It is checked when it is used, so a wrong one does not affect the other images.
pub(crate) struct Located {
    pub(crate) value: String,
    /// File and line, for messages.
    pub(crate) place: String,
}

/// Image that can be downloaded.
pub struct Entry {
    pub(crate) description: String,
    pub(crate) url: Located,
    /// Hash of the file, or URL of a list of hashes.
    pub(crate) checksum: Option<Located>,
    /// Publisher whose index names the current release. `url` and `checksum` are then only the fallback.
    pub(crate) follow: Option<Publisher>,
    /// Without a value, the image's boot loader decides.
    pub(crate) architecture: Option<Architecture>,
    /// Memory that the system needs.
    pub memory_mib: Option<u64>,
    /// Disk that the system needs.
    pub disk_mib: Option<u64>,
    /// False if the system cannot take the login that `blixard run` needs.
    pub has_cloud_init: bool,
    /// False for an entry of a user's list, which the nodes do not know.
    pub is_built_in: bool,
}

#[derive(Default)]
pub(crate) struct List {
    /// URLs of further lists. Only those in the user's own list count.
    pub(crate) include: Vec<Located>,
    /// URL of a Debian archive. Only the value in the user's own list counts.
    pub(crate) debian_mirror: Option<Located>,
    /// Registries that may lack HTTPS. Only those in the user's own list count.
    pub(crate) plain_http_registries: Vec<String>,
    pub(crate) images: BTreeMap<ImageName, Entry>,
}

/// Parses a list. `origin` is its name in messages.
pub(crate) fn parse(text: &str, origin: &str) -> Result<List, ImageError> {
    let line_at = |offset: usize| {
        text.bytes()
            .take(offset)
            .filter(|byte| *byte == b'\n')
            .count()
    };
    let place = |offset| format!("{origin}, line {}", line_at(offset) + 1);
    let raw: RawList = toml::from_str(text).map_err(|error| {
        let offset = error.span().map_or(0, |span| span.start);
        // The message repeats a value of the wrong type, in quotes.
        let parts: Vec<String> = error.message().split('"').map(shown_part).collect();
        let failure = ImageError::invalid(format!("{}: {}", place(offset), parts.join("\"")));
        match text.lines().nth(line_at(offset)).and_then(quoted_header) {
            Some(header) => failure.next_step(format!("a name with a dot needs quotes: {header}")),
            None => failure,
        }
    })?;

    let located = |value: Spanned<String>| Located {
        place: place(value.span().start),
        value: value.into_inner(),
    };
    let size = |value: Option<Spanned<String>>| {
        let parse = |Located { value, place }| {
            let reason = match value.parse() {
                Ok(Mebibytes(0)) => "it must be at least 1M".to_owned(),
                Ok(Mebibytes(mib)) => return Ok(mib),
                Err(reason) => reason,
            };
            Err(ImageError::invalid(format!("{place}: {reason}")))
        };
        value.map(located).map(parse).transpose()
    };
    let mut images = BTreeMap::new();
    for (name, raw) in raw.images {
        let entry = Entry {
            description: raw.description,
            url: located(raw.url),
            checksum: raw.checksum.map(located),
            follow: raw.follow,
            architecture: raw.architecture,
            memory_mib: size(raw.memory)?,
            disk_mib: size(raw.disk)?,
            has_cloud_init: raw.cloud_init.unwrap_or(true),
            is_built_in: false,
        };
        images.insert(name, entry);
    }
    Ok(List {
        include: raw.include.into_iter().map(located).collect(),
        debian_mirror: raw.debian_mirror.map(located),
        plain_http_registries: raw.plain_http_registries,
        images,
    })
}

fn shown_part(part: &str) -> String {
    if part.contains("://") {
        without_secrets(part)
    } else {
        part.to_owned()
    }
}

/// Returns the right form of a line such as `[images.ubuntu-24.04]`, in which TOML sees two nested tables.
fn quoted_header(line: &str) -> Option<String> {
    let (name, _) = line.trim().strip_prefix("[images.")?.split_once(']')?;
    (name.contains('.') && name.parse::<ImageName>().is_ok())
        .then(|| format!("[images.\"{name}\"]"))
}
