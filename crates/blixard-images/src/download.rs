//! Downloads and verifies one file.
//!
//! The file stays in its folder until it is imported. A later attempt continues it, if the server says that its file is
//! still the same.

use std::fs::{self, File};
use std::io::{Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use blixard_core::ErrorCode;
use reqwest::header::{
    CONTENT_DISPOSITION, CONTENT_RANGE, ETAG, HeaderName, IF_RANGE, LAST_MODIFIED, RANGE,
};
use reqwest::{Method, StatusCode};

use crate::address::{self, Address};
use crate::checksums::{Checksum, Expected, List};
use crate::downloader::{Downloader, Event};
use crate::error::ImageError;
use crate::http::{self, ATTEMPTS_MAX, Cause, DownloadResponse, Http, RequestError};
use crate::session::Session;

/// Space that a download leaves free.
pub const FREE_BYTES_MIN: u64 = 256 << 20;
/// Smallest download that is kept when its import is refused.
const KEPT_BYTES_MIN: u64 = 64 << 20;

/// File to download.
pub struct Remote {
    /// Its URL.
    pub address: Address,
    /// Hash that it must have.
    pub checksum: Option<Hashes>,
    /// Architecture of the image, if a list or a user has named one.
    pub architecture: Option<blixard_core::Architecture>,
    /// Advice for the case that the server does not have the file.
    pub(crate) if_missing: String,
    /// Size that the file must not exceed.
    pub bytes_max: Option<u64>,
    /// Login at the registry that has the file.
    pub(crate) session: Option<Arc<Session>>,
}

impl Remote {
    /// Describes the file at a URL that a user has given.
    ///
    /// # Errors
    /// When the URL cannot be used.
    pub fn at(url: &str) -> Result<Self, ImageError> {
        Address::parse(url).map(Self::new)
    }

    pub(crate) fn new(address: Address) -> Self {
        Self {
            address,
            checksum: None,
            architecture: None,
            if_missing: "check the URL".to_owned(),
            bytes_max: None,
            session: None,
        }
    }

    async fn get(
        &self,
        http: &Http,
        headers: &[(HeaderName, String)],
    ) -> anyhow::Result<DownloadResponse> {
        match &self.session {
            Some(session) => {
                session
                    .send(http, &Method::GET, &self.address, headers)
                    .await
            }
            None => http.get(&self.address, headers).await,
        }
    }

    /// Replaces the checksum by one that a user has given, if there is one.
    ///
    /// # Errors
    /// When the text is no checksum.
    pub fn with_checksum(mut self, text: Option<&str>) -> Result<Self, ImageError> {
        if let Some(text) = text {
            self.checksum = Some(Hashes::parse(text)?);
        }
        Ok(self)
    }

    /// Returns true if one of its URLs has a login or a query.
    pub fn has_secret(&self) -> bool {
        self.address.has_secret()
            || matches!(&self.checksum, Some(Hashes::At(list)) if list.has_secret())
    }
}

/// Place of the hash of a download.
pub enum Hashes {
    /// A list of hashes on a server.
    At(Address),
    /// A hash, or lines of such a list.
    Text(String),
}

impl Hashes {
    /// Parses a hash, a line of a list of hashes, or the URL of such a list.
    ///
    /// # Errors
    /// When the text is none of these.
    pub fn parse(text: &str) -> Result<Self, ImageError> {
        if address::is_url(text) {
            return Address::parse(text).map(Self::At);
        }
        let unusable = ImageError::invalid(
            "a checksum is a SHA-256 or SHA-512 hash, or the URL of a list of them",
        );
        List::parse(text, vec![])
            .map(|_| Self::Text(text.to_owned()))
            .ok_or(unusable)
    }

    /// Returns the text that [`parse`](Self::parse) reads, with the secrets of a URL.
    pub fn text(&self) -> &str {
        match self {
            Self::At(address) => address.url().as_str(),
            Self::Text(text) => text,
        }
    }

    async fn load(&self, downloader: &Downloader) -> anyhow::Result<List> {
        let list = match self {
            Self::Text(text) => List::parse(text, vec![]),
            Self::At(address) => {
                let mut folder = address.path();
                folder.pop();
                List::parse(
                    &http::text(downloader, address, false, ATTEMPTS_MAX).await?,
                    folder,
                )
            }
        };
        list.context("the list of checksums has no SHA-256 or SHA-512 hash")
    }
}

/// Downloaded file. Its lock keeps other downloads from changing it.
pub struct Download {
    downloader: Downloader,
    path: PathBuf,
    file: File,
    /// Name for messages.
    name: String,
    /// Hashes that the file must have. They are known once the server has answered.
    expected: Option<Expected>,
    /// True if a mirror or an earlier request has supplied content, which may be outdated.
    may_be_stale: bool,
}

/// Downloads and verifies an image.
///
/// # Errors
/// With an [`ImageError`] in its chain if the server, the network or the content is the cause.
pub async fn fetch(downloader: &Downloader, remote: &Remote) -> anyhow::Result<Download> {
    let mut is_repeated = false;
    loop {
        let list = match &remote.checksum {
            Some(hashes) => Some(
                hashes
                    .load(downloader)
                    .await
                    .map_err(|error| explained(error, remote, false))?,
            ),
            None => None,
        };

        let mut download = Download::open(downloader, &remote.address)?;
        if let Err(error) = download.complete(remote, list.as_ref()).await {
            let can_continue = download.bytes()? > 0 && download.version_path().exists();
            if !can_continue {
                download.remove();
            }
            return Err(explained(
                error.context(format!("download {}", remote.address)),
                remote,
                can_continue && downloader.is_of_user(),
            ));
        }

        let Some(mismatch) = download.verify().await? else {
            return Ok(download);
        };
        let may_be_stale = download.may_be_stale;
        download.remove();
        if is_repeated || !may_be_stale {
            bail!(mismatch);
        }
        downloader.note(&format!("note: {mismatch}; downloading it once more"));
        is_repeated = true;
    }
}

/// Downloads a small text file, which nothing verifies.
///
/// # Errors
/// Like [`fetch`].
pub async fn fetch_text(downloader: &Downloader, remote: &Remote) -> anyhow::Result<String> {
    let text = http::text(downloader, &remote.address, false, ATTEMPTS_MAX).await;
    text.map_err(|error| explained(error, remote, false))
}

/// Adds the next step to the failure of a request.
pub(crate) fn explained(
    error: anyhow::Error,
    remote: &Remote,
    can_continue: bool,
) -> anyhow::Error {
    let Some(cause) = error
        .downcast_ref::<RequestError>()
        .map(|failed| failed.cause)
    else {
        return error;
    };
    let about_registry = match (&remote.session, cause) {
        (Some(session), Cause::Status(StatusCode::TOO_MANY_REQUESTS)) => Some(session.if_limited()),
        (Some(session), Cause::Other) if !can_continue => Some(session.if_unreachable()),
        _ => None,
    };
    let next_step = match cause {
        _ if let Some(advice) = &about_registry => advice.as_str(),
        Cause::Status(StatusCode::NOT_FOUND | StatusCode::GONE) => &remote.if_missing,
        Cause::Status(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => match &remote.session {
            Some(session) => &session.if_refused,
            None => {
                "a URL takes a login as https://USER:PASSWORD@HOST/PATH; a signed link may have expired"
            }
        },
        Cause::WebPage => "open the URL in a browser, and copy the link to the file itself",
        Cause::Certificate => "SSL_CERT_FILE names a file with the certificates to trust",
        _ if can_continue => "the same command continues the download",
        Cause::Status(_) => "try again later",
        Cause::Other => "check the URL, and `https_proxy` if this host needs a proxy",
    };
    let code = if cause == Cause::WebPage {
        ErrorCode::Conflict
    } else {
        ErrorCode::DownloadFailed
    };
    ImageError::new(code, format!("{error:#}"))
        .next_step(next_step)
        .into()
}

impl Download {
    /// Opens and locks the file for a URL.
    fn open(downloader: &Downloader, address: &Address) -> anyhow::Result<Self> {
        let path = downloader.path_of("downloads", address)?;
        let opened = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&path);
        let file = opened.with_context(|| format!("create {}", path.display()))?;

        let busy = ImageError::new(
            ErrorCode::Conflict,
            format!("another command downloads {address}"),
        )
        .next_step("wait for it");
        file.try_lock().map_err(|_| busy)?;
        Ok(Self {
            downloader: downloader.clone(),
            path,
            file,
            name: address.file_name(),
            expected: None,
            may_be_stale: false,
        })
    }

    /// Returns the path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the name that the file has on its server.
    pub fn name(&self) -> &str {
        &self.name
    }

    fn bytes(&self) -> std::io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    /// Returns the file with the `ETag` or `Last-Modified` value of the download. Without it, a download cannot be
    /// continued.
    fn version_path(&self) -> PathBuf {
        self.path.with_extension("version")
    }

    /// Removes the file, which is no longer needed.
    pub fn remove(self) {
        // A file that stays only takes space.
        let _ = fs::remove_file(self.version_path());
        let _ = fs::remove_file(&self.path);
    }

    /// Removes a file whose import was refused, unless it took long to get: the user may want to unpack it by hand.
    pub fn set_aside(self) {
        if self.bytes().is_ok_and(|bytes| bytes < KEPT_BYTES_MIN) {
            return self.remove();
        }
        if self.expected.is_none() {
            // The content may be damaged, so the next command begins anew.
            let _ = fs::remove_file(self.version_path());
        }
        self.downloader.note(&format!(
            "note: the download stays in {}",
            self.path.display()
        ));
    }

    /// Repeats requests until the file is complete. The count of failures starts again whenever the file has grown.
    async fn complete(&mut self, remote: &Remote, list: Option<&List>) -> anyhow::Result<()> {
        let http = Http::new(&self.downloader, list.is_some())?;
        let mut failures = 0;
        let mut most_bytes = self.bytes()?;
        while let Err(error) = self.attempt(&http, remote, list).await {
            let bytes = self.bytes()?;
            failures = if bytes > most_bytes { 1 } else { failures + 1 };
            most_bytes = most_bytes.max(bytes);
            http::back_off(&self.downloader, error, failures, ATTEMPTS_MAX).await?;
        }
        Ok(())
    }

    /// Requests the missing part of the file, and writes what arrives.
    async fn attempt(
        &mut self,
        http: &Http,
        remote: &Remote,
        list: Option<&List>,
    ) -> anyhow::Result<()> {
        let (mut answer, start) = self.request(http, remote, list.is_some()).await?;
        let bytes_total = match content_range(&answer) {
            Some((_, total)) => total,
            None => answer.response.content_length(),
        };

        // A broken mirror may answer with a web page. Check for that before the file is truncated, so that the content
        // of earlier attempts survives.
        let mut piece = answer.chunk().await?;
        if start == 0 {
            answer.ensure_no_page(piece.as_deref().unwrap_or_default())?;
        }
        self.expected = list
            .map(|list| list.find(&paths_of(&remote.address, &answer)))
            .transpose()?;
        self.may_be_stale |= start > 0 || answer.mirror.is_some();

        self.file.set_len(start)?;
        self.file.seek(SeekFrom::Start(start))?;
        match versions_of(&answer, list.is_some()).next() {
            _ if start > 0 => {}
            Some(version) => fs::write(self.version_path(), version)?,
            None => drop(fs::remove_file(self.version_path())),
        }

        let free = rustix::fs::fstatvfs(&self.file)?;
        let mut room = (free.f_bavail * free.f_frsize).saturating_sub(FREE_BYTES_MIN);
        let full = || self.full_disk();
        ensure!(
            bytes_total.is_none_or(|total| total.saturating_sub(start) <= room),
            full()
        );

        let mut bytes_done = start;
        let received = async {
            while let Some(content) = piece {
                room = room.checked_sub(content.len() as u64).ok_or_else(full)?;
                if let Some(bytes_max) = remote.bytes_max
                    && bytes_done + content.len() as u64 > bytes_max
                {
                    let message =
                        format!("the server sends more than the expected {bytes_max} bytes");
                    bail!(ImageError::new(ErrorCode::Damaged, message));
                }
                (&self.file)
                    .write_all(&content)
                    .with_context(|| format!("write {}", self.path.display()))?;
                bytes_done += content.len() as u64;
                self.downloader.tell(Event::Receiving {
                    name: &self.name,
                    bytes_before: start,
                    bytes_done,
                    bytes_total,
                });
                piece = answer.chunk().await?;
            }
            anyhow::Ok(())
        };
        let received = received.await;
        self.downloader.tell(Event::Idle);
        received?;

        // Some caches answer with a part of the requested range.
        let bytes = self.bytes()?;
        match bytes_total {
            Some(total) if bytes < total => {
                bail!(RequestError::new(
                    format!("the server has sent {bytes} of {total} bytes"),
                    Cause::Other,
                    true
                ))
            }
            _ if bytes == 0 => bail!(RequestError::new(
                "the file is empty",
                Cause::Other,
                answer.mirror.is_some()
            )),
            _ => Ok(()),
        }
    }

    fn full_disk(&self) -> ImageError {
        let mut message = format!("the disk of {} is too full", self.path.display());
        if self.downloader.is_of_user() {
            message += "; set XDG_CACHE_HOME to another folder";
        }
        ImageError::new(ErrorCode::DownloadFailed, message)
    }

    /// Returns an answer with the rest of the file, or with all of it, and the offset at which it begins.
    async fn request(
        &self,
        http: &Http,
        remote: &Remote,
        is_verified: bool,
    ) -> anyhow::Result<(DownloadResponse, u64)> {
        let version = fs::read_to_string(self.version_path()).ok();
        // The last byte is requested again, so that the range is valid even if the file is already complete.
        if let Some((version, last)) = version.zip(self.bytes()?.checked_sub(1)) {
            let answer = remote
                .get(
                    http,
                    &[
                        (RANGE, format!("bytes={last}-")),
                        (IF_RANGE, version.clone()),
                    ],
                )
                .await?;
            let versions: Vec<String> = versions_of(&answer, is_verified).collect();
            let is_same = versions.is_empty() || versions.contains(&version);
            match content_range(&answer) {
                Some((start, _)) if start <= last && is_same => return Ok((answer, start)),
                // The server has ignored `If-Range`, and its file has changed. The whole file is requested below.
                _ if matches!(answer.response.status().as_u16(), 206 | 416) => {}
                _ => return Ok((answer, 0)),
            }
        }

        let answer = remote.get(http, &[]).await?;
        let is_part = answer.response.status() == StatusCode::PARTIAL_CONTENT;
        if is_part && content_range(&answer).is_none_or(|(start, _)| start > 0) {
            bail!(RequestError::new(
                "the server sends a part that was not requested",
                Cause::Other,
                true
            ));
        }
        Ok((answer, 0))
    }

    /// Returns the failure to report if the file has none of the expected hashes.
    async fn verify(&self) -> anyhow::Result<Option<ImageError>> {
        let Some(Expected { hashes, listed_as }) = &self.expected else {
            self.downloader.note(
                "note: the download is not verified; --checksum takes a hash, or the URL of a list of hashes",
            );
            return Ok(None);
        };
        self.downloader.tell(Event::Verifying(&self.name));

        let path = self.path.clone();
        let hashes = hashes.clone();
        let compared =
            tokio::task::spawn_blocking(move || Checksum::mismatch(&hashes, &path)).await?;
        self.downloader.tell(Event::Idle);
        let Some((found, expected)) = compared.context("read the download")? else {
            return Ok(None);
        };

        let mut message = format!(
            "{} has the hash {found}, and {expected} was expected",
            self.name
        );
        message.extend(
            listed_as
                .as_ref()
                .map(|path| format!(", which is listed for {path}")),
        );
        let next_step = match listed_as {
            Some(_) => {
                "the file is removed; check that the checksum is about this file, and try again"
            }
            None => {
                "the file is removed; try again, because its publisher may just have replaced it"
            }
        };
        Ok(Some(
            ImageError::new(ErrorCode::Damaged, message).next_step(next_step),
        ))
    }
}

/// Returns the first byte of a partial answer, and the length of the whole file.
fn content_range(answer: &DownloadResponse) -> Option<(u64, Option<u64>)> {
    let range = answer
        .header(CONTENT_RANGE)
        .filter(|_| answer.response.status() == StatusCode::PARTIAL_CONTENT)?;
    let (start, rest) = range.strip_prefix("bytes ")?.split_once('-')?;
    Some((start.parse().ok()?, rest.split_once('/')?.1.parse().ok()))
}

/// Returns the `ETag` and `Last-Modified` values that identify this version of the file, the better one first. Mirrors
/// agree on the modification time of a file, but not on its `ETag`. The time is less exact, so it comes first only if a
/// hash verifies the result.
fn versions_of(answer: &DownloadResponse, is_verified: bool) -> impl Iterator<Item = String> {
    let tag = answer.header(ETAG).filter(|tag| !tag.starts_with("W/"));
    let time = answer.header(LAST_MODIFIED);
    let ordered = if is_verified {
        [time, tag]
    } else {
        [tag, time]
    };
    ordered
        .into_iter()
        .flatten()
        .filter(|version| version.is_ascii())
}

/// Returns the paths under which a list of hashes may know the file. A URL such as `get?id=7` has no name of its own.
fn paths_of(address: &Address, answer: &DownloadResponse) -> Vec<Vec<String>> {
    let attachment = answer.header(CONTENT_DISPOSITION).and_then(|value| {
        let name = value
            .split(';')
            .find_map(|part| part.trim().strip_prefix("filename="))?;
        Some(vec![name.trim_matches('"').to_owned()])
    });
    [
        Some(address.path()),
        answer.mirror.as_ref().map(Address::path),
        attachment,
    ]
    .into_iter()
    .flatten()
    .collect()
}
