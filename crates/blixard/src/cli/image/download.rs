//! Downloads images to the host on which the command runs. Nodes never download anything.
//!
//! A download goes to the user's cache folder, and stays there until it is imported. A repeated command continues it, if
//! the server says that its file is still the same.

use std::fs::{self, File};
use std::io::{Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use reqwest::header::{CONTENT_RANGE, ETAG, IF_RANGE, LAST_MODIFIED, RANGE};
use reqwest::{Client, Response, StatusCode, Url, redirect};

use super::super::output;
use super::super::progress::{ByteBar, StatusLine};
use super::checksums::Checksum;
use super::library::Remote;
use crate::failure::{Exit, Failure};

/// Longest time in which a server may send nothing.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const REDIRECTS_MAX: usize = 10;
/// Failed attempts in a row that add nothing to the file, before the command gives up.
const FAILURES_MAX: u32 = 4;
/// Wait after the first of them. It doubles each time.
const RETRY_WAIT: Duration = Duration::from_millis(250);
/// Largest list of hashes or images.
const SMALL_BYTES_MAX: usize = 4 << 20;
/// Space that a download leaves free.
const FREE_BYTES_MIN: u64 = 256 << 20;

/// Complete and verified file. The lock keeps other commands from changing it.
pub(super) struct Download {
    path: PathBuf,
    file: File,
}

impl Download {
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    fn version_path(&self) -> PathBuf {
        self.path.with_extension("version")
    }

    /// Removes the file, which is no longer needed.
    pub(super) fn remove(self) {
        // A file that stays only takes space.
        let _ = fs::remove_file(self.version_path());
        let _ = fs::remove_file(&self.path);
    }
}

pub(super) fn is_url(text: &str) -> bool {
    ["https://", "http://"]
        .iter()
        .any(|scheme| text.get(..scheme.len()).is_some_and(|own| own.eq_ignore_ascii_case(scheme)))
}

/// Returns a URL for messages, without a password or a signed query.
fn shown(url: &Url) -> String {
    format!("{}{}", url.origin().ascii_serialization(), url.path())
}

/// Returns a client with the host's certificates and the proxy of the environment. Unless content is verified, it
/// follows no redirect from HTTPS to HTTP.
fn client(is_verified: bool) -> anyhow::Result<Client> {
    // This fails if a provider is installed already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let policy = redirect::Policy::custom(move |next| {
        let is_downgrade = next.url().scheme() != "https" && next.previous().iter().any(|url| url.scheme() == "https");
        match next.previous().len() {
            _ if is_downgrade && !is_verified => next.error("the server redirects from HTTPS to HTTP"),
            count if count > REDIRECTS_MAX => next.error("the server redirects without end"),
            _ => next.follow(),
        }
    });
    let builder = Client::builder().user_agent(concat!("blixard/", env!("CARGO_PKG_VERSION"))).redirect(policy);
    builder.connect_timeout(SILENCE_MAX).read_timeout(SILENCE_MAX).build().context("prepare HTTPS")
}

fn parse(url: &str) -> anyhow::Result<Url> {
    Ok(Url::parse(url).map_err(|error| Failure::usage(format!("a URL cannot be read: {error}")))?)
}

/// Downloads a small file into memory.
pub(super) async fn small(url: &str) -> anyhow::Result<Vec<u8>> {
    let url = parse(url)?;
    let read = async {
        let answer = client(false)?.get(url.clone()).send().await.and_then(Response::error_for_status);
        let (mut answer, mut content) = (answer.map_err(reqwest::Error::without_url)?, Vec::new());
        while let Some(piece) = answer.chunk().await.map_err(reqwest::Error::without_url)? {
            content.extend_from_slice(&piece);
            ensure!(content.len() <= SMALL_BYTES_MAX, "it has more than {SMALL_BYTES_MAX} bytes");
        }
        Ok(content)
    };
    read.await.with_context(|| format!("download {}", shown(&url)))
}

async fn expected_hash(checksum: &str, file: &str) -> anyhow::Result<Checksum> {
    if !is_url(checksum) {
        return Ok(
            Checksum::parse(checksum).ok_or(Failure::usage("a checksum is a SHA-256 or SHA-512 hash, or a URL"))?
        );
    }
    let list = small(checksum).await?;
    let missing = || anyhow!("the list of checksums has no SHA-256 or SHA-512 hash of {file}");
    Checksum::find(&String::from_utf8_lossy(&list), file).ok_or_else(missing)
}

/// Downloads and verifies an image.
pub(super) async fn fetch(remote: &Remote) -> anyhow::Result<Download> {
    let url = parse(&remote.url)?;
    let name = url.path_segments().and_then(|mut parts| parts.next_back()).unwrap_or_default().to_owned();
    let expected = match &remote.checksum {
        Some(checksum) => Some(expected_hash(checksum, &name).await?),
        None => None,
    };
    let (client, mut download) = (client(expected.is_some())?, open(&url)?);
    let (mut failures, mut most_bytes) = (0, download.file.metadata()?.len());
    while let Err(error) = attempt(&client, &url, &name, &mut download).await {
        let bytes = download.file.metadata()?.len();
        failures = if bytes > most_bytes { 1 } else { failures + 1 };
        most_bytes = most_bytes.max(bytes);
        let may_pass = error
            .downcast_ref::<reqwest::Error>()
            .is_some_and(|error| !error.is_redirect() && error.status().is_none_or(|status| status.is_server_error()));
        if failures >= FAILURES_MAX || !may_pass {
            let failure = Failure::new(Exit::Failure, format!("download {}: {error:#}", shown(&url)));
            if bytes == 0 {
                download.remove();
                bail!(failure.next_step("check the URL, and `https_proxy` if this host needs a proxy"));
            }
            bail!(failure.next_step("the same command continues the download"));
        }
        tokio::time::sleep(RETRY_WAIT * 2_u32.pow(failures - 1)).await;
    }
    let Some(expected) = expected else {
        output::note("note: the download is not verified; --checksum takes a hash, or the URL of a list of hashes");
        return Ok(download);
    };
    let line = StatusLine::start();
    line.set(&format!("verifying {name}"));
    let (content, kind) = (File::open(&download.path)?, expected.clone());
    let found = tokio::task::spawn_blocking(move || kind.of_same_kind(content)).await?.context("read the download")?;
    if found != expected {
        download.remove();
        let failure = Failure::new(Exit::Damaged, format!("{name} has the hash {found}, and {expected} was expected"));
        bail!(failure.next_step("the file is removed; try again, because its publisher may just have replaced it"));
    }
    Ok(download)
}

/// Opens and locks the file for a URL.
fn open(url: &Url) -> anyhow::Result<Download> {
    let variable = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let cache = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
    let folder = cache.context("there is no folder for downloads: set XDG_CACHE_HOME")?.join("blixard/downloads");
    let path = folder.join(&blake3::hash(url.as_str().as_bytes()).to_hex()[..32]);
    let opened =
        fs::create_dir_all(&folder).and_then(|()| File::options().create(true).truncate(false).write(true).open(&path));
    let file = opened.with_context(|| format!("create {}", path.display()))?;
    let busy =
        |_| Failure::new(Exit::Conflict, format!("another command downloads {}", shown(url))).next_step("wait for it");
    file.try_lock().map_err(busy)?;
    Ok(Download { path, file })
}

/// Requests the missing part of the file, and writes what arrives.
async fn attempt(client: &Client, url: &Url, name: &str, download: &mut Download) -> anyhow::Result<()> {
    let version = fs::read_to_string(download.version_path()).ok();
    // The last byte is requested again, so that a complete file is an ordinary case.
    let known = version.zip(download.file.metadata()?.len().checked_sub(1));
    let mut request = client.get(url.clone());
    if let Some((version, last)) = &known {
        request = request.header(RANGE, format!("bytes={last}-")).header(IF_RANGE, version);
    }
    let mut answer = request.send().await.map_err(reqwest::Error::without_url)?;
    let header = |answer: &Response, name| Some(answer.headers().get(name)?.to_str().ok()?.to_owned());
    let version_of = |answer: &Response| {
        header(answer, ETAG).filter(|tag| !tag.starts_with("W/")).or_else(|| header(answer, LAST_MODIFIED))
    };
    let continues = |(version, last): &(String, u64)| {
        let is_rest = header(&answer, CONTENT_RANGE).is_some_and(|range| range.starts_with(&format!("bytes {last}-")));
        answer.status() == StatusCode::PARTIAL_CONTENT
            && is_rest
            && version_of(&answer).is_none_or(|own| own == *version)
    };
    let start = known.filter(continues).map(|(_, last)| last);
    if start.is_none() && matches!(answer.status(), StatusCode::PARTIAL_CONTENT | StatusCode::RANGE_NOT_SATISFIABLE) {
        // The server has ignored the version, and its file has changed.
        answer = client.get(url.clone()).send().await.map_err(reqwest::Error::without_url)?;
    }
    let mut answer = answer.error_for_status().map_err(reqwest::Error::without_url)?;
    let start = start.unwrap_or(0);
    download.file.set_len(start)?;
    download.file.seek(SeekFrom::Start(start))?;
    match version_of(&answer) {
        Some(version) => fs::write(download.version_path(), version)?,
        None if start == 0 => drop(fs::remove_file(download.version_path())),
        None => {}
    }
    let free = nix::sys::statvfs::fstatvfs(&download.file)?;
    let mut room = (free.blocks_available() * free.fragment_size()).saturating_sub(FREE_BYTES_MIN);
    let full = || anyhow!("the disk of {} is too full; set XDG_CACHE_HOME to another folder", download.path.display());
    ensure!(answer.content_length().is_none_or(|bytes| bytes <= room), full());
    let bar = ByteBar::start(name, answer.content_length().map(|rest| start + rest));
    bar.set(start, start);
    let received = async {
        while let Some(piece) = answer.chunk().await.map_err(reqwest::Error::without_url)? {
            room = room.checked_sub(piece.len() as u64).ok_or_else(full)?;
            (&download.file).write_all(&piece).with_context(|| format!("write {}", download.path.display()))?;
            bar.add(piece.len());
        }
        Ok(())
    };
    let received = received.await;
    bar.remove();
    received
}
