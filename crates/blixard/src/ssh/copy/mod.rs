//! `blixard vm cp`: copies files between this host and guests, by SFTP.
//!
//! scp follows links, and not every guest has tar or rsync. `tree.rs` copies a tree, with the operations of `files.rs`.

mod files;
mod paths;
mod sftp;
mod tree;

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use blixard_api::Client;
use clap::Args;
use tokio::time::timeout;

use super::{Access, Destination, Signals, Ssh};
use crate::failure::{Exit, Failure, exit_of};
use crate::support::connect::NodeAddress;
use crate::support::progress::ByteBar;
use files::{Attributes, Files, Kind};
use paths::Place;
use sftp::Sftp;
use tree::{Copier, Outcome, Side};

/// Time for removing incomplete files after an interruption, and for ssh to end.
const END_TIME: Duration = Duration::from_secs(10);

/// Arguments of `blixard vm cp`.
#[derive(Debug, Args)]
pub(crate) struct CopyArgs {
    /// The sources, then the target. A path in a VM is [USER@]NAME:PATH.
    #[arg(value_name = "PATH", required = true, num_args = 2..)]
    paths: Vec<OsString>,
    /// If a source is a symbolic link, copy the link itself, as inside folders. Default: copy what the link points to.
    #[arg(
        short = 'P',
        long,
        visible_short_alias = 'a',
        visible_alias = "archive"
    )]
    no_dereference: bool,
    /// Copy folders. This is the default.
    #[arg(short, long, visible_short_alias = 'R')]
    recursive: bool,
    /// Keep modes and times. This is the default.
    #[arg(short, long)]
    preserve: bool,
    /// Show no progress.
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    access: Access,
}

/// A connection to the files of a guest.
struct Guest {
    to: Destination,
    prefix: String,
    sftp: Sftp,
    ssh: Ssh,
}

impl Guest {
    async fn connect(
        client: &Client,
        node: &NodeAddress,
        to: &Destination,
        access: &Access,
    ) -> anyhow::Result<Self> {
        let (mut ssh, input, output) =
            Ssh::sftp(client, node, to, access)
                .await
                .map_err(|error| match exit_of(&error) {
                    Exit::NotFound => Failure::new(Exit::NotFound, error)
                        .next_step(paths::COLON_HINT)
                        .into(),
                    _ => error,
                })?;
        match Sftp::open(input, output).await {
            Ok(sftp) => Ok(Self {
                to: to.clone(),
                prefix: format!("{}:", to.vm),
                sftp,
                ssh,
            }),
            Err(error) => {
                if let Ok(Err(failure)) = timeout(END_TIME, ssh.wait()).await {
                    return Err(failure);
                }
                let next_step = "check that the guest has OpenSSH's sftp-server, and that its shell prints nothing at a login";
                bail!(
                    Failure::new(Exit::Failure, format!("VM {}: {error}", to.vm))
                        .next_step(next_step)
                )
            }
        }
    }

    /// Ends the session. Fails with the reason if its connection was lost.
    async fn close(mut self) -> anyhow::Result<()> {
        drop(self.sftp);
        timeout(END_TIME, self.ssh.wait())
            .await
            .unwrap_or(Ok(0))
            .map(drop)
    }
}

/// Runs the command.
pub(crate) async fn run(node: &NodeAddress, arguments: CopyArgs) -> anyhow::Result<()> {
    let (sources, target) = paths::parse(&arguments.paths, |path| path.symlink_metadata().is_ok())?;
    node.ask(async |client| {
        let mut guests = Vec::<Guest>::new();
        let mut signals = Signals::listen()?;
        for to in sources.iter().chain([&target]).filter_map(|place| place.guest.as_ref()) {
            if guests.iter().all(|guest| guest.to != *to) {
                tokio::select! {
                    guest = Guest::connect(client, node, to, &arguments.access) => guests.push(guest?),
                    _ = signals.next() => bail!(Failure::new(Exit::Interrupted, "interrupted: nothing was copied")),
                }
            }
        }

        let bar = (!arguments.quiet).then(|| ByteBar::start("copying", None));
        let outcome = Outcome { bar, failures: 0.into(), is_cancelled: false.into() };
        let copying = copy_all(&guests, &sources, &target, !arguments.no_dereference, &outcome);
        let copied = until_interrupted(copying, &mut signals, &outcome).await;
        outcome.bar.iter().for_each(ByteBar::remove);

        if copied.as_ref().is_err_and(|error| exit_of(error) == Exit::Interrupted) {
            return copied;
        }
        let is_complete = copied.is_ok() && outcome.failures.get() == 0;
        for guest in guests {
            guest.close().await.or_else(|error| if is_complete { Ok(()) } else { Err(error) })?;
        }
        copied?;
        match outcome.failures.get() {
            0 => Ok(()),
            _ if outcome.is_cancelled.get() => bail!("the copy is incomplete: the guest's SFTP server has ended"),
            failures => bail!("the copy is incomplete: {failures} of the files failed"),
        }
    })
    .await
}

/// Runs a copy. After a signal, gives it time to remove its incomplete files.
async fn until_interrupted(
    copying: impl Future<Output = anyhow::Result<()>>,
    signals: &mut Signals,
    outcome: &Outcome,
) -> anyhow::Result<()> {
    let mut copying = std::pin::pin!(copying);
    tokio::select! {
        biased;
        _ = signals.next() => outcome.is_cancelled.set(true),
        copied = &mut copying => return copied,
    }
    tokio::select! {
        _ = timeout(END_TIME, copying) => {}
        _ = signals.next() => {}
    }
    bail!(Failure::new(
        Exit::Interrupted,
        "interrupted: the copy is incomplete"
    ))
}

async fn copy_all(
    guests: &[Guest],
    sources: &[Place],
    target: &Place,
    follows_links: bool,
    outcome: &Outcome,
) -> anyhow::Result<()> {
    let side = |place: &Place| match guests
        .iter()
        .find(|guest| Some(&guest.to) == place.guest.as_ref())
    {
        Some(guest) => Side {
            files: Files::Guest(&guest.sftp),
            prefix: &guest.prefix,
        },
        None => Side {
            files: Files::Local,
            prefix: "",
        },
    };
    let mut found = Vec::new();
    for source in sources {
        let paths = find(side(source), &source.path, follows_links).await?;
        found.extend(
            paths
                .into_iter()
                .map(|(path, attributes)| (source, path, attributes)),
        );
    }

    let to = side(target);
    let path = &target.path;
    let existing = match to.files.stat(path).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        existing => Some(existing.map_err(to.failed("write", path))?.kind),
    };
    let is_one_folder = matches!(&found[..], [(_, _, only)] if only.kind == Kind::Folder);
    let needs_folder =
        found.len() > 1 || (path.as_os_str().as_bytes().ends_with(b"/") && !is_one_folder);
    if needs_folder && existing != Some(Kind::Folder) {
        let message = format!("the target {}{} is no folder", to.prefix, path.display());
        bail!(Failure::new(Exit::Failure, message).next_step("create the folder first"));
    }

    for (place, source, attributes) in found {
        let copier = Copier {
            from: side(place),
            to,
            outcome,
        };
        if place.guest.as_ref().map(|guest| &guest.vm)
            == target.guest.as_ref().map(|guest| &guest.vm)
            && attributes.kind == Kind::Folder
        {
            refuse_own_folder(to, &source, path).await?;
        }
        match (existing, attributes.kind, paths::name(&source)) {
            (Some(Kind::Folder), _, Some(name)) => {
                copier
                    .copy(source.clone(), attributes, path.join(name))
                    .await
            }
            (Some(Kind::Folder), _, None) => {
                outcome.record(copier.copy_content(&source, path).await)
            }
            (Some(Kind::Special), Kind::File, _) => {
                outcome.record(copier.overwrite(&source, attributes.bytes, path).await)
            }
            (Some(Kind::File), Kind::File, _) if path.parent() == Some(Path::new("/dev")) => {
                // /dev/stdout may be a link to a file that a shell holds open.
                outcome.record(copier.overwrite(&source, attributes.bytes, path).await);
            }
            (Some(Kind::File), Kind::File, _) => {
                // The user has named this link, as /etc/resolv.conf often is one.
                let file = to
                    .files
                    .resolve(path)
                    .await
                    .map_err(to.failed("write", path))?;
                copier.copy(source, attributes, file).await;
            }
            _ => copier.copy(source, attributes, path.clone()).await,
        }
    }
    Ok(())
}

/// Returns the files that a source names. In a guest it is a pattern, unless a file has exactly this name.
async fn find(
    side: Side<'_>,
    path: &Path,
    follows_links: bool,
) -> io::Result<Vec<(PathBuf, Attributes)>> {
    let attributes = async |path: &Path| match side.files.lstat(path).await? {
        link if link.kind == Kind::Link && follows_links => {
            Ok(side.files.stat(path).await.unwrap_or(link))
        }
        other => io::Result::Ok(other),
    };
    let missing = match attributes(path).await {
        Ok(attributes) => return Ok(vec![(path.to_owned(), attributes)]),
        Err(error) => side.failed("read", path)(error),
    };

    let mut found = Vec::new();
    if missing.kind() == io::ErrorKind::NotFound && matches!(side.files, Files::Guest(_)) {
        for path in paths::expand(side.files, path)
            .await
            .map_err(side.failed("read", path))?
        {
            match attributes(&path).await {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                attributes => found.push((
                    path.clone(),
                    attributes.map_err(side.failed("read", &path))?,
                )),
            }
        }
    }
    if found.is_empty() {
        Err(missing)
    } else {
        Ok(found)
    }
}

/// Fails if the target lies in the source, in the same guest. That copy would never end.
async fn refuse_own_folder(side: Side<'_>, source: &Path, target: &Path) -> anyhow::Result<()> {
    let resolve = async |path: &Path| {
        side.files
            .resolve(path)
            .await
            .with_context(|| format!("find {}", path.display()))
    };
    if resolve(target).await?.starts_with(resolve(source).await?) {
        bail!(Failure::usage(format!(
            "the target {} lies in the source {}",
            target.display(),
            source.display()
        )));
    }
    Ok(())
}
