//! Small files for a node's own settings and data, which are not part of the cluster's state and must survive a
//! restart.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use crate::damage::{Damage, read_bounded};
use crate::private_file::write_private;
use crate::tasks;

/// Description of one kind of file.
#[derive(Debug)]
pub struct FileKind {
    /// Name of the content, for error messages.
    pub what: &'static str,
    /// Maximum size of the file.
    pub bytes_max: u64,
    /// Advice for a damaged file, with the consequences.
    pub next_step: &'static str,
}

/// File, with its content in memory.
#[derive(Debug)]
pub struct KeptFile<T> {
    path: PathBuf,
    kind: &'static FileKind,
    kept: watch::Sender<T>,
    /// Locked while the file is written, so that changes stay in order.
    writing: Arc<tokio::sync::Mutex<()>>,
}

impl<T: Clone + Default + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static>
    KeptFile<T>
{
    /// Reads the file. A missing file has the default value.
    ///
    /// # Errors
    /// Returns [`Damage`] when the content is invalid.
    pub fn open(path: &Path, kind: &'static FileKind) -> anyhow::Result<Self> {
        let kept = match read_bounded(path, kind.bytes_max) {
            Ok(text) => {
                let read = serde_json::from_slice(&text);
                read.map_err(|error| {
                    Damage::new(path, format!("is damaged: {error}"), kind.next_step)
                })?
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => T::default(),
            Err(error) => return Err(error).with_context(|| format!("read {}", path.display())),
        };
        Ok(Self {
            path: path.to_owned(),
            kind,
            kept: watch::Sender::new(kept),
            writing: Default::default(),
        })
    }

    /// Returns the current value.
    pub fn read(&self) -> T {
        self.kept.borrow().clone()
    }

    /// Returns a receiver for the value and its changes.
    pub fn watch(&self) -> watch::Receiver<T> {
        self.kept.subscribe()
    }

    /// Changes the value, writes it to disk, and then calls `act` with it. Once writing has started, it is completed
    /// and `act` is called, even if this future is dropped.
    ///
    /// # Errors
    /// Fails when the file cannot be written. The value is unchanged then.
    pub async fn change<R: Send + 'static>(
        &self,
        change: impl FnOnce(&mut T),
        act: impl FnOnce(&T) -> R + Send + 'static,
    ) -> anyhow::Result<R> {
        let change = |kept: &mut T| {
            change(kept);
            anyhow::Ok(())
        };
        self.try_change(change, act).await
    }

    /// Does the same as [`Self::change`], for a change that may fail.
    ///
    /// # Errors
    /// Fails when `change` fails, or the file cannot be written. The value is unchanged then.
    pub async fn try_change<E: From<anyhow::Error>, R: Send + 'static>(
        &self,
        change: impl FnOnce(&mut T) -> Result<(), E>,
        act: impl FnOnce(&T) -> R + Send + 'static,
    ) -> Result<R, E> {
        let write_lock = self.writing.clone().lock_owned().await;
        let mut next = self.read();
        change(&mut next)?;
        if next == *self.kept.borrow() {
            return Ok(act(&next));
        }
        let text = serde_json::to_string_pretty(&next)
            .with_context(|| format!("encode {}", self.kind.what))?
            + "\n";
        let path = self.path.clone();
        let kept = self.kept.clone();
        // All steps run on this thread, because the caller may drop its future during the write. So the value in memory
        // always equals that in the file.
        let writing = tasks::blocking(move || {
            write_private(&path, text.as_bytes())?;
            kept.send_replace(next.clone());
            let acted = act(&next);
            drop(write_lock);
            anyhow::Ok(acted)
        });
        writing
            .await
            .with_context(|| format!("write {}", self.kind.what))
            .flatten()
            .map_err(E::from)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const NUMBERS: FileKind = FileKind {
        what: "some numbers",
        bytes_max: 64,
        next_step: "count again",
    };

    fn open(path: &Path) -> anyhow::Result<KeptFile<BTreeSet<u8>>> {
        KeptFile::open(path, &NUMBERS)
    }

    fn add(number: u8) -> impl FnOnce(&mut BTreeSet<u8>) {
        move |kept| {
            kept.insert(number);
        }
    }

    #[tokio::test]
    async fn changes_persist_and_damaged_files_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("numbers.json");
        let file = open(&path).unwrap();
        let mut seen = file.watch();
        assert!(file.read().is_empty());
        let acted = file.change(add(7), |kept| kept.clone()).await.unwrap();
        assert_eq!(
            (file.read(), open(&path).unwrap().read()),
            (acted.clone(), acted)
        );
        assert!(seen.has_changed().unwrap());
        seen.mark_unchanged();
        file.change(add(7), |_| ()).await.unwrap();
        assert!(
            !seen.has_changed().unwrap(),
            "an unchanged value must not notify"
        );
        for text in ["", "{", "{}", "[256]", &format!("[{}1]", " ".repeat(64))] {
            std::fs::write(&path, text).unwrap();
            let failed = open(&path).unwrap_err();
            let damage = failed
                .downcast_ref::<Damage>()
                .map(|damage| damage.next_step.clone());
            assert!(
                damage.as_deref() == Some("count again") || text.len() > 64,
                "{text:?}: {failed:#}"
            );
        }
    }

    #[tokio::test]
    async fn an_abandoned_change_completes_before_the_next_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("numbers.json");
        let file = open(&path).unwrap();
        let (sender, receiver) = std::sync::mpsc::channel();
        for number in 0..10 {
            let sender = sender.clone();
            let abandoned = file.change(add(number + 10), move |_| sender.send(number).unwrap());
            assert!(futures::poll!(std::pin::pin!(abandoned)).is_pending());
            file.change(add(number), |_| ()).await.unwrap();
            assert_eq!(open(&path).unwrap().read(), file.read());
            assert!(
                file.read()
                    .is_superset(&BTreeSet::from([number, number + 10]))
            );
            assert_eq!(receiver.try_recv(), Ok(number), "`act` was not called");
            // Keeps the file below its maximum size.
            file.change(BTreeSet::clear, |_| ()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_failed_change_leaves_the_value_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("folder/numbers.json");
        let file = open(&path).unwrap();
        file.change(add(1), |_| ()).await.unwrap();
        let refuse = |kept: &mut BTreeSet<u8>| {
            kept.insert(2);
            Err(anyhow::anyhow!("not that one"))
        };
        let refused = file
            .try_change(refuse, |_| panic!("the change failed"))
            .await
            .unwrap_err();
        assert_eq!(refused.to_string(), "not that one");
        // A file blocks the path of the folder.
        std::fs::remove_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path.parent().unwrap(), "").unwrap();
        let failed = file
            .change(add(3), |_| panic!("the write failed"))
            .await
            .unwrap_err();
        assert!(format!("{failed:#}").contains("numbers.json"), "{failed:#}");
        assert_eq!(file.read(), BTreeSet::from([1]));
    }
}
