//! File of contexts: the names that a user gives to clusters.
//!
//! The format is TOML, so that users can edit it. It contains addresses and no secret. Only its owner may read it,
//! because the names of a user's machines are private.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::io::{ErrorKind, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use anyhow::{Context, bail, ensure};
use blixard_api::Target;
use blixard_transport::{Ticket, write_private};
use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};

use crate::failure::{Exit, Failure};
use crate::support::output;

/// Variable that sets the folder of the file.
const DIR_VARIABLE: &str = "BLIXARD_CONFIG_DIR";
const FILE_NAME: &str = "contexts.toml";
/// Maximum size of the file. Hundreds of contexts fit in; a larger file is not a file of contexts.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Maximum length of a context's name, equal to that of a label in a host name.
const NAME_BYTES_MAX: usize = 63;

/// Name of a context.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct ContextName(String);

impl FromStr for ContextName {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let begins_well = text.starts_with(|c: char| c.is_ascii_alphanumeric());
        let is_plain = text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'));
        if begins_well && is_plain && text.len() <= NAME_BYTES_MAX {
            return Ok(Self(text.to_owned()));
        }
        Err(format!(
            "a context's name has up to {NAME_BYTES_MAX} letters, digits, `-`, `_` and `.`, as in home or lab-2"
        ))
    }
}

impl TryFrom<String> for ContextName {
    type Error = String;
    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<ContextName> for String {
    fn from(name: ContextName) -> Self {
        name.0
    }
}

impl std::fmt::Display for ContextName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

/// Nodes of one cluster, in any form that `--addr` takes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Entry {
    /// Nodes to try in turn until one answers.
    pub(crate) nodes: Vec<String>,
    /// Project in which commands work.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) project: Option<blixard_core::ProjectName>,
}

/// All contexts of a user.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Contexts {
    /// Context of commands that name none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) current: Option<ContextName>,
    /// Contexts by name.
    #[serde(default)]
    pub(crate) contexts: BTreeMap<ContextName, Entry>,
}

/// Returns the form in which a node is saved. A relative path becomes absolute. A ticket loses its secret, which lets
/// nodes join and is not needed for requests.
pub(crate) fn saved_form(node: &str) -> anyhow::Result<String> {
    Ok(match node.parse()? {
        Target::Registry(path) => {
            let path = std::path::absolute(&path)
                .with_context(|| format!("use the path {}", path.display()))?;
            path.into_os_string()
                .into_string()
                .map_err(|path| anyhow::anyhow!("{path:?} is not UTF-8 text"))?
        }
        Target::Ticket(ticket) => Ticket {
            secret: None,
            ..*ticket
        }
        .to_string(),
        Target::HostPort(_) | Target::Domain(_) | Target::Endpoint(_) => node.to_owned(),
    })
}

/// File with the contexts of a user.
#[derive(Debug, Clone)]
pub(crate) struct ContextFile {
    path: PathBuf,
}

impl ContextFile {
    /// Returns the file of the user that runs this process, in the first of these folders whose variable is set:
    /// `$BLIXARD_CONFIG_DIR`, `$XDG_CONFIG_HOME/blixard`, `~/.config/blixard`. Returns `None` if none of the variables
    /// is set.
    pub(crate) fn locate() -> Option<Self> {
        Self::locate_by(|name| std::env::var_os(name))
    }

    /// Like [`Self::locate`], for a command that cannot work without the file.
    pub(crate) fn require() -> anyhow::Result<Self> {
        Self::locate().context("no folder for contexts: set BLIXARD_CONFIG_DIR or HOME")
    }

    fn locate_by(variable: impl Fn(&str) -> Option<OsString>) -> Option<Self> {
        let path = |name: &str| {
            variable(name)
                .filter(|value| !value.is_empty())
                .map(PathBuf::from)
        };
        let dir = if let Some(dir) = path(DIR_VARIABLE) {
            std::path::absolute(&dir).unwrap_or(dir)
        } else if let Some(base) = path("XDG_CONFIG_HOME")
            // The XDG base directory specification requires that a relative path is ignored.
            && base.is_absolute()
        {
            base.join("blixard")
        } else {
            path("HOME")?.join(".config/blixard")
        };
        Some(Self {
            path: dir.join(FILE_NAME),
        })
    }

    /// Returns the file at a given path.
    #[cfg(test)]
    pub(crate) fn at(path: PathBuf) -> Self {
        Self { path }
    }

    /// Returns the file's path.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Reads the contexts. A missing file has none.
    ///
    /// # Errors
    /// Fails when the file cannot be read or is invalid.
    pub(crate) fn read(&self) -> anyhow::Result<Contexts> {
        self.parse().map_err(|error| {
            let next_step = "correct the file, or delete it and add the contexts again; --addr works without it";
            Failure::usage(format!("read the contexts in {}: {error:#}", self.path.display()))
                .next_step(next_step)
                .into()
        })
    }

    fn parse(&self) -> anyhow::Result<Contexts> {
        let file = match File::open(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Contexts::default()),
            file => file?,
        };
        let mut text = String::new();
        file.take(FILE_BYTES_MAX + 1).read_to_string(&mut text)?;
        ensure!(
            text.len() as u64 <= FILE_BYTES_MAX,
            "it is larger than {} MiB",
            FILE_BYTES_MAX >> 20
        );

        let contexts: Contexts = toml::from_str(&text).map_err(|error| {
            anyhow::anyhow!(blixard_runtime::toml_syntax::describe_syntax_error(
                &text, &error
            ))
        })?;
        for (name, entry) in &contexts.contexts {
            ensure!(!entry.nodes.is_empty(), "context {name} names no host");
            for node in &entry.nodes {
                node.parse::<Target>()
                    .with_context(|| format!("read context {name}"))?;
            }
        }
        if let Some(current) = &contexts.current
            && !contexts.contexts.contains_key(current)
        {
            bail!("the current context {current} does not exist");
        }
        Ok(contexts)
    }

    /// Changes the contexts under a lock, so that no other process changes them at the same time. Writes nothing when
    /// `change` fails.
    ///
    /// # Errors
    /// Fails when the file cannot be read or written, or when `change` fails.
    pub(crate) fn change<T>(
        &self,
        change: impl FnOnce(&mut Contexts) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let _lock = self.lock()?;
        let mut contexts = self.read()?;
        let done = change(&mut contexts)?;
        let text = toml::to_string(&contexts).context("encode the contexts")?;
        write_private(&self.path, text.as_bytes())?;
        Ok(done)
    }

    fn lock(&self) -> anyhow::Result<Flock<File>> {
        // The lock needs a file of its own: each change replaces the file of contexts, and a lock would stay on the old
        // one.
        let path = self.path.with_extension("lock");
        lock_file(&path).with_context(|| format!("lock {}", path.display()))
    }
}

/// Creates a file with its folder if it is missing, and waits for an exclusive lock on it.
fn lock_file(path: &Path) -> anyhow::Result<Flock<File>> {
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir)?;
    }
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)?;
    Flock::lock(file, FlockArg::LockExclusive).map_err(|(_, errno)| errno.into())
}

/// Returns the context of this name, or an error if there is none.
pub(crate) fn named<'a>(contexts: &'a Contexts, name: &ContextName) -> anyhow::Result<&'a Entry> {
    contexts.contexts.get(name).ok_or_else(|| {
        let failure = Failure::new(Exit::NotFound, format!("there is no context {name}"));
        let known = output::list(contexts.contexts.keys());
        let next_step = match known.as_str() {
            "" => "add one with `blixard context add NAME NODE`".to_owned(),
            known => format!("choose one of these, or add one: {known}"),
        };
        failure.next_step(next_step).into()
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use blixard_core::{ClusterId, TokenId};
    use blixard_transport::TicketSecret;

    use super::*;

    fn file() -> (tempfile::TempDir, ContextFile) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config").join(FILE_NAME);
        (dir, ContextFile { path })
    }

    fn name(text: &str) -> ContextName {
        text.parse().unwrap()
    }

    #[test]
    fn names_have_letters_digits_and_some_signs() {
        for good in ["a", "home", "lab-2", "eu.west_1", "9"] {
            assert_eq!(name(good).to_string(), good);
        }
        for bad in ["", "-a", ".a", "a b", "ä", "a/b", &"a".repeat(64)] {
            assert!(bad.parse::<ContextName>().is_err(), "{bad}");
        }
    }

    #[test]
    fn the_first_variable_that_is_set_selects_the_folder() {
        let locate = |variables: &[(&str, &str)]| {
            let value = |name: &str| {
                variables
                    .iter()
                    .find(|(known, _)| *known == name)
                    .map(|(_, value)| value.into())
            };
            ContextFile::locate_by(value).map(|file| file.path.display().to_string())
        };
        let all = &[
            ("BLIXARD_CONFIG_DIR", "/a"),
            ("XDG_CONFIG_HOME", "/b"),
            ("HOME", "/c"),
        ];
        assert_eq!(locate(all).unwrap(), "/a/contexts.toml");
        assert_eq!(
            locate(&[("BLIXARD_CONFIG_DIR", ""), all[1], all[2]]).unwrap(),
            "/b/blixard/contexts.toml"
        );
        assert_eq!(
            locate(&[("XDG_CONFIG_HOME", "relative"), all[2]]).unwrap(),
            "/c/.config/blixard/contexts.toml"
        );
        assert_eq!(locate(&[]), None);
    }

    #[test]
    fn contexts_are_saved_in_a_private_file() {
        let (_dir, file) = file();
        assert_eq!(file.read().unwrap(), Contexts::default());
        let entry = Entry {
            project: None,
            nodes: vec![
                "10.0.0.1:7001".to_owned(),
                "/data/node-1-registry.json".to_owned(),
            ],
        };
        file.change(|contexts| {
            contexts.contexts.insert(name("home"), entry.clone());
            contexts.current = Some(name("home"));
            Ok(())
        })
        .unwrap();
        let read = file.read().unwrap();
        assert_eq!(
            (read.current, read.contexts[&name("home")].clone()),
            (Some(name("home")), entry)
        );
        assert_eq!(std::fs::metadata(&file.path).unwrap().mode() & 0o777, 0o600);
        let before = std::fs::read(&file.path).unwrap();
        assert!(
            file.change(|contexts| {
                contexts.contexts.clear();
                bail!("no") as anyhow::Result<()>
            })
            .is_err()
        );
        assert_eq!(
            std::fs::read(&file.path).unwrap(),
            before,
            "a change that fails changes nothing"
        );
    }

    #[test]
    fn concurrent_changes_are_all_saved() {
        let (_dir, file) = file();
        std::thread::scope(|scope| {
            for number in 0..8 {
                let file = &file;
                scope.spawn(move || {
                    let entry = Entry {
                        project: None,
                        nodes: vec!["10.0.0.1:7001".to_owned()],
                    };
                    file.change(|contexts| {
                        Ok(contexts.contexts.insert(name(&format!("c{number}")), entry))
                    })
                    .unwrap();
                });
            }
        });
        assert_eq!(file.read().unwrap().contexts.len(), 8);
    }

    #[test]
    fn errors_name_the_file_and_the_line() {
        let (_dir, file) = file();
        std::fs::create_dir_all(file.path.parent().unwrap()).unwrap();
        let good = "[contexts.home]\nnodes = ['10.0.0.1:7001']\n";
        for (text, expected) in [
            ("[contexts]\ncurrent = ", "line 2: "),
            ("colour = 'red'", "colour"),
            ("[contexts.home]\nnodes = []", "names no host"),
            ("[contexts.home]\nnodes = ['here']", "HOST:PORT"),
            (
                "[contexts.'a b']\nnodes = ['10.0.0.1:7001']",
                "a context's name",
            ),
            (&format!("current = 'work'\n{good}"), "work does not exist"),
            (&format!("#{}\n{good}", "x".repeat(2 << 20)), "larger than"),
        ] {
            std::fs::write(&file.path, text).unwrap();
            let error = format!("{:#}", file.read().unwrap_err());
            assert!(
                error.contains("contexts.toml") && error.contains(expected),
                "{text:.80}: {error}"
            );
            assert!(
                file.change(|_| Ok(())).is_err(),
                "a file that cannot be read is not overwritten"
            );
            assert_eq!(std::fs::read_to_string(&file.path).unwrap(), text);
        }
        std::fs::write(&file.path, good).unwrap();
        assert_eq!(file.read().unwrap().contexts.len(), 1);
    }

    #[test]
    fn saved_nodes_have_absolute_paths_and_no_secrets() {
        let secret = TicketSecret {
            token: TokenId([1; 8]),
            secret: [9; 32],
        };
        let ticket = Ticket {
            cluster: ClusterId([3; 32]),
            peers: vec![],
            secret: Some(secret),
        };
        let saved: Ticket = saved_form(&ticket.to_string()).unwrap().parse().unwrap();
        assert_eq!(
            saved,
            Ticket {
                secret: None,
                ..ticket
            }
        );
        assert!(Path::new(&saved_form("./node-1-registry.json").unwrap()).is_absolute());
        assert_eq!(saved_form("host:7001").unwrap(), "host:7001");
        assert!(saved_form("nowhere").is_err());
    }
}
