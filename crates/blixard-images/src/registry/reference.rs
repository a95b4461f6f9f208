//! The name of an image in a registry: `HOST/REPOSITORY[:TAG][@DIGEST]`.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use super::Digest;
use crate::address::{Address, FILE_ENDINGS};
use crate::error::ImageError;
use crate::secrets::without_secrets;
use crate::session::DOCKER_HUB;

/// Prefix with which skopeo and KubeVirt write a reference.
const SCHEME: &str = "docker://";
const DOCKER_HUB_SERVER: &str = "registry-1.docker.io";
const DEFAULT_TAG: &str = "latest";
/// Limits of the specification.
const NAME_BYTES_MAX: usize = 255;
const TAG_BYTES_MAX: usize = 128;

/// Checked name of an image in a registry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reference {
    registry: String,
    repository: String,
    tag: Option<String>,
    digest: Option<Digest>,
}

/// Returns true for the name or address of a host, with an optional port.
fn is_registry(text: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || ".-:[]".contains(c);
    (text == "localhost" || text.contains(['.', ':']))
        && !text.starts_with('.')
        && text.chars().all(is_allowed)
}

fn is_repository(text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    text.split('/').all(|part| {
        part.starts_with(is_plain)
            && part.ends_with(is_plain)
            && part.chars().all(|c| is_plain(c) || "._-".contains(c))
    })
}

fn is_tag(text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '_';
    text.len() <= TAG_BYTES_MAX
        && text.starts_with(is_plain)
        && text.chars().all(|c| is_plain(c) || ".-".contains(c))
}

/// Returns true for a path, or a URL without its scheme, that ends like the file of a disk.
fn is_file_name(text: &str) -> bool {
    let name = text.rsplit('/').next().unwrap_or_default();
    let ending = text.rsplit('.').next().unwrap_or_default().to_lowercase();
    !name.contains(':') && FILE_ENDINGS.split(' ').any(|known| known == ending)
}

impl Reference {
    /// Returns true if a text is meant as a reference. The text must name its registry or begin with `docker://`, so
    /// that a mistyped file path is not sent to Docker Hub.
    pub fn is_meant(text: &str) -> bool {
        let text = text.trim();
        let has_registry = text
            .split_once('/')
            .is_some_and(|(first, _)| is_registry(first));
        text.starts_with(SCHEME) || has_registry && !text.contains("://") && !is_file_name(text)
    }

    /// Returns the HTTPS URL of the registry's API.
    ///
    /// # Errors
    /// When its host or port cannot be used.
    pub fn address(&self) -> Result<Address, ImageError> {
        Address::parse(&format!("https://{}/v2/", self.server()))
    }

    /// Returns the last part of the repository, with a tag other than the default.
    pub fn short_name(&self) -> String {
        let name = self.repository.rsplit('/').next().unwrap_or_default();
        match self.tag.as_deref() {
            None | Some(DEFAULT_TAG) => name.to_owned(),
            Some(tag) => format!("{name}-{tag}"),
        }
    }

    /// Returns the reference that always names the content with this digest.
    #[must_use]
    pub fn pinned_to(&self, digest: &Digest) -> Self {
        Self {
            digest: Some(digest.clone()),
            ..self.clone()
        }
    }

    pub(super) fn registry(&self) -> &str {
        &self.registry
    }

    pub(super) fn server(&self) -> &str {
        if self.registry == DOCKER_HUB {
            DOCKER_HUB_SERVER
        } else {
            &self.registry
        }
    }

    pub(super) fn is_on_loopback(&self) -> bool {
        let host = match self.registry.rsplit_once(':') {
            Some((host, port)) if !port.ends_with(']') => host,
            _ => &self.registry,
        };
        let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
        host == "localhost" || address.is_ok_and(|address| address.is_loopback())
    }

    pub(super) fn repository(&self) -> &str {
        &self.repository
    }

    pub(super) fn digest(&self) -> Option<&Digest> {
        self.digest.as_ref()
    }

    /// Returns the digest or tag to request.
    pub(super) fn version(&self) -> String {
        match &self.digest {
            Some(digest) => digest.to_string(),
            None => self.tag.as_deref().unwrap_or(DEFAULT_TAG).to_owned(),
        }
    }
}

impl FromStr for Reference {
    type Err = ImageError;

    fn from_str(text: &str) -> Result<Self, ImageError> {
        let text = text.trim();
        let invalid = |reason: &str| {
            let shown = without_secrets(text);
            ImageError::invalid(format!("the reference {shown} cannot be used: {reason}"))
                .next_step("write it like docker.io/library/postgres:17")
        };

        let rest = text.strip_prefix(SCHEME).unwrap_or(text);
        let (rest, digest) = match rest.split_once('@') {
            Some((rest, digest)) => {
                let digest = digest
                    .parse()
                    .map_err(|_| invalid("@ must be followed by sha256: and 64 digits"))?;
                (rest, Some(digest))
            }
            None => (rest, None),
        };
        let (registry, rest) = match rest.split_once('/') {
            Some((first, rest)) if is_registry(first) => (first.to_ascii_lowercase(), rest),
            _ => (DOCKER_HUB.to_owned(), rest),
        };
        let (repository, tag) = match rest.split_once(':') {
            Some((repository, tag)) => (repository, Some(tag)),
            None => (rest, None),
        };

        if !is_repository(repository) || repository.len() > NAME_BYTES_MAX {
            return Err(invalid(
                "its path may have only lower-case letters and digits, with . _ - / between them",
            ));
        }
        if !tag.is_none_or(is_tag) {
            return Err(invalid(
                "its tag may have only 128 letters, digits and . _ -",
            ));
        }

        let mut reference = Self {
            registry,
            repository: repository.to_owned(),
            tag: tag.map(str::to_owned),
            digest,
        };
        if [DOCKER_HUB, "index.docker.io", DOCKER_HUB_SERVER].contains(&reference.registry()) {
            reference.registry = DOCKER_HUB.to_owned();
            if !repository.contains('/') {
                reference.repository = format!("library/{repository}");
            }
        }
        Ok(reference)
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.registry, self.repository)?;
        if let Some(tag) = &self.tag {
            write!(f, ":{tag}")?;
        }
        match &self.digest {
            Some(digest) => write!(f, "@{digest}"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn references_lead_to_their_server_and_version() {
        let digest = format!("sha256:{}", "a".repeat(64));
        for (text, request, name) in [
            (
                "docker.io/nginx",
                "registry-1.docker.io library/nginx latest",
                "nginx",
            ),
            (
                " docker://postgres:17\n",
                "registry-1.docker.io library/postgres 17",
                "postgres-17",
            ),
            (
                "index.docker.io/a/b:latest",
                "registry-1.docker.io a/b latest",
                "b",
            ),
            ("GHCR.io/a/b/c_d:V1.2", "ghcr.io a/b/c_d V1.2", "c_d-V1.2"),
            ("[::1]:5000/a", "[::1]:5000 a latest", "a"),
            (
                &format!("r.test/a:1@{digest}"),
                &format!("r.test a {digest}"),
                "a-1",
            ),
        ] {
            assert!(Reference::is_meant(text), "{text}");
            let it: Reference = text.parse().unwrap();
            let found = format!("{} {} {}", it.server(), it.repository(), it.version());
            assert_eq!([found, it.short_name()], [request, name]);
        }
    }

    #[test]
    fn paths_and_urls_are_no_references() {
        for text in [
            "nginx",
            "images/disk",
            "./a.b/c",
            "../a",
            "/a.b/c",
            "https://r.test/a",
        ] {
            assert!(!Reference::is_meant(text), "{text}");
        }
    }

    #[test]
    fn no_reference_can_change_the_path_of_a_request() {
        for text in [
            "r.test/../a",
            "r.test/a?b",
            "r.test/a:../b",
            "r.test/a@sha256:..",
            "r.test/",
            "r.test/A",
        ] {
            assert!(text.parse::<Reference>().is_err(), "{text}");
        }
    }

    #[test]
    fn only_the_own_host_counts_as_loopback() {
        let is_own = |host: &str| {
            format!("{host}/a")
                .parse::<Reference>()
                .unwrap()
                .is_on_loopback()
        };
        assert_eq!(
            ["localhost", "127.0.0.2:5000", "[::1]", "[::1]:1"].map(is_own),
            [true; 4]
        );
        assert_eq!(
            ["localhost.test", "10.0.0.1:5000", "127.0.0.1.test"].map(is_own),
            [false; 3]
        );
    }
}
