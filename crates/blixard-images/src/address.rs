//! URLs of downloads, as users paste them. A URL may have a password or a signed query, so messages show neither.

use std::fmt;

use percent_encoding::percent_decode_str;
use reqwest::Url;

use crate::error::ImageError;
use crate::secrets::without_secrets;

/// Endings of the files of disks, archives and compressed files.
pub const FILE_ENDINGS: &str = "qcow2 img raw iso vmdk vdi vhd vhdx ova box tar zip gz xz zst bz2";

/// HTTP or HTTPS URL that is displayed without its secrets.
#[derive(Clone, PartialEq, Eq)]
pub struct Address(Url);

/// Removes what documents and mail programs put around a URL.
fn trimmed(text: &str) -> &str {
    text.trim_matches(|c: char| {
        c.is_whitespace() || "\"'<>`\u{201c}\u{201d}\u{2018}\u{2019}\u{200b}".contains(c)
    })
}

/// Returns true if a text is meant as an HTTP or HTTPS URL.
pub fn is_url(text: &str) -> bool {
    let scheme = trimmed(text)
        .split_once("://")
        .map(|(scheme, _)| scheme.to_ascii_lowercase());
    matches!(scheme.as_deref(), Some("http" | "https"))
}

impl Address {
    /// Reads a URL as users paste it.
    ///
    /// # Errors
    /// When it cannot be used.
    pub fn parse(text: &str) -> Result<Self, ImageError> {
        // Shells add backslashes to a pasted URL, and the source of a page has entities.
        let repairs = [("\\?", "?"), ("\\=", "="), ("\\&", "&"), ("&amp;", "&")];
        let text = repairs
            .iter()
            .fold(trimmed(text).to_owned(), |text, (from, to)| {
                text.replace(from, to)
            });
        let unusable = |reason: &dyn fmt::Display| {
            ImageError::invalid(format!(
                "the URL {} cannot be used: {reason}",
                without_secrets(&text)
            ))
        };
        if !is_url(&text) {
            return Err(unusable(&"it begins with neither https:// nor http://"));
        }

        let parsed = Url::parse(&text);
        if has_broken_password(&text, parsed.as_ref().ok()) {
            let encoding =
                "write / in a password as %2F, ? as %3F and # as %23; write @ in a path as %40";
            return Err(unusable(&"its password or host is unclear").next_step(encoding));
        }

        let mut url = parsed.map_err(|error| unusable(&error))?;
        url.set_fragment(None);
        Ok(Self(file_of_page(url)))
    }

    /// Returns true if it has a login, or a query that may be signed.
    pub fn has_secret(&self) -> bool {
        !self.0.username().is_empty() || self.0.password().is_some() || self.0.query().is_some()
    }

    /// Returns the whole URL, with its secrets.
    pub fn url(&self) -> &Url {
        &self.0
    }

    /// Returns the address that a link or a redirect leads to. Only the same server gets the password again.
    pub(crate) fn join(&self, reference: &str) -> Option<Self> {
        let mut url = self
            .0
            .join(reference)
            .ok()
            .filter(|url| matches!(url.scheme(), "http" | "https"))?;
        if url.origin() == self.0.origin() && url.username().is_empty() {
            url.set_username(self.0.username())
                .and(url.set_password(self.0.password()))
                .ok()?;
        }
        Some(Self(url))
    }

    /// Returns the address with further parameters.
    pub(crate) fn with_query(&self, parameters: &[(&str, &str)]) -> Self {
        let mut url = self.0.clone();
        url.query_pairs_mut().extend_pairs(parameters);
        Self(url)
    }

    /// Returns the decoded names of the folders and of the file.
    pub(crate) fn path(&self) -> Vec<String> {
        let segments = self
            .0
            .path()
            .split('/')
            .filter(|segment| !segment.is_empty());
        let mut path: Vec<String> = segments
            .map(|name| percent_decode_str(name).decode_utf8_lossy().into())
            .collect();
        // SourceForge and Nextcloud append this word to the name of the file.
        if path.len() > 1 && path.last().is_some_and(|last| last == "download") {
            path.pop();
        }
        path
    }

    /// Returns the decoded name of the file.
    pub fn file_name(&self) -> String {
        self.path().pop().unwrap_or_default()
    }
}

/// Returns true if `/`, `?` or `#` in a password ends the host early. The rest of the password would become the path.
fn has_broken_password(text: &str, parsed: Option<&Url>) -> bool {
    let after_scheme = text.split_once("://").map_or(text, |(_, rest)| rest);
    let (authority, rest) = after_scheme.split_at(
        after_scheme
            .find(['/', '?', '#'])
            .unwrap_or(after_scheme.len()),
    );
    // In `user:12/34@host/file`, the parser takes `user:12` for a host and a port. Only an IP address or `localhost` is
    // certain to be a real host.
    let is_host = parsed.is_some_and(|url| {
        url.username().is_empty() && url.domain().is_none_or(|name| name == "localhost")
    });
    authority.contains(':')
        && !is_host
        && rest
            .split_once('@')
            .is_some_and(|(_, after)| after.contains('/'))
}

/// Turns the URL of a file's web page on GitHub, Hugging Face or GitLab into the URL of the raw file.
fn file_of_page(mut url: Url) -> Url {
    let mut segments: Vec<&str> = url.path().split('/').collect();
    let (at, direct) = match (url.host_str(), &segments[..]) {
        (Some("github.com"), [_, _, _, "blob", ..]) => (3, "raw"),
        (Some("huggingface.co"), [_, "datasets", _, _, "blob", ..]) => (4, "resolve"),
        (Some("huggingface.co"), [_, _, _, "blob", ..]) => (3, "resolve"),
        // Only GitLab has this pair, on any host.
        _ => match segments.windows(2).position(|pair| pair == ["-", "blob"]) {
            Some(dash) => (dash + 1, "raw"),
            None => return url,
        },
    };
    segments[at] = direct;
    let path = segments.join("/");
    url.set_path(&path);
    url
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}{}",
            self.0.origin().ascii_serialization(),
            self.0.path()
        )
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn pasted_addresses_lead_to_their_file() {
        for (pasted, url, file) in [
            (
                " <https://h.test/a%20b.raw#top>\n",
                "https://h.test/a%20b.raw",
                "a b.raw",
            ),
            (
                r"HTTPS://h.test/d.raw\?a\=1\&b=2&amp;c=3",
                "https://h.test/d.raw?a=1&b=2&c=3",
                "d.raw",
            ),
            (
                "https://h.test/files/d.iso/download",
                "https://h.test/files/d.iso/download",
                "d.iso",
            ),
            (
                "https://github.com/o/r/blob/main/d.img",
                "https://github.com/o/r/raw/main/d.img",
                "d.img",
            ),
            (
                "https://h.test/g/s/p/-/blob/v1/d.img",
                "https://h.test/g/s/p/-/raw/v1/d.img",
                "d.img",
            ),
            (
                "http://127.0.0.1:81/app@1/d.raw",
                "http://127.0.0.1:81/app@1/d.raw",
                "d.raw",
            ),
        ] {
            let address = Address::parse(pasted).unwrap();
            assert_eq!(
                (address.url().as_str(), address.file_name().as_str()),
                (url, file)
            );
        }
    }

    #[test]
    fn a_password_goes_only_to_its_own_server() {
        let address = Address::parse("https://ada:p%2Fw@h.test/a").unwrap();
        assert_eq!(
            address.join("https://h.test/b").unwrap().url().as_str(),
            "https://ada:p%2Fw@h.test/b"
        );
        for other in [
            "https://other.test/b",
            "http://h.test/b",
            "https://h.test:444/b",
        ] {
            assert_eq!(address.join(other).unwrap().url().as_str(), other);
        }
    }
}
