//! Writes documents.

use anyhow::{Context, bail};
use blixard_core::{BlobHash, DocumentKey, DocumentName};
use iroh_blobs::Hash;
use iroh_docs::sync::MAX_TIMESTAMP_FUTURE_SHIFT;
use iroh_docs::{ContentStatus, Record, SignedEntry};

use super::stored::{Entry, Space, next_stamp, stored_key};
use super::{DOCUMENTS_MAX, DocumentError, DocumentSize, Documents, KEYS_MAX, VALUE_BYTES_MAX};
use blixard_runtime::clock;

/// Most attempts to insert one entry. A deletion may need several: until it has been read once, an older value from
/// another member can replace it. See [`super::deletions`].
const WRITE_ATTEMPTS: usize = 8;

impl Documents {
    /// Creates a document, which then reaches all members. An existing document stays as it is.
    ///
    /// # Errors
    /// When there are too many documents, or the store fails.
    pub async fn create(&self, name: &DocumentName) -> Result<(), DocumentError> {
        let spaces = self.spaces_for(name).await?;
        if spaces.get(name).is_some() {
            return Ok(());
        }
        if spaces.named().count() >= DOCUMENTS_MAX {
            return Err(DocumentError::TooMany);
        }
        let index = spaces.index.ok_or(DocumentError::NotOpen)?;
        self.check_clock()?;
        // The keys of the index are the names of the documents. Its values are never read, but an entry without one
        // would be a deletion.
        let mark = (
            BlobHash(*Hash::new(b"listed").as_bytes()),
            b"listed".len() as u64,
        );
        let key: DocumentKey = name
            .as_str()
            .parse()
            .context("build the key of a document in the index")?;
        let _lock = self.inner.writing.lock().await;
        self.write(&index, &key, None, Some(mark)).await?;
        self.open_listed().await?;
        Ok(())
    }

    /// Writes the value of a key, in place of the previous one. Writing the same value again changes nothing.
    ///
    /// # Errors
    /// When the document is not known or full, the value too long or empty, or the store fails.
    pub async fn set(
        &self,
        name: &DocumentName,
        key: &DocumentKey,
        value: Vec<u8>,
    ) -> Result<Entry, DocumentError> {
        match value.len() as u64 {
            0 => return Err(DocumentError::Empty),
            bytes if bytes > VALUE_BYTES_MAX => return Err(DocumentError::TooLarge),
            _ => {}
        }
        self.put(&self.space(name).await?, name, key, value, KEYS_MAX)
            .await
    }

    /// Writes a value of valid length to a document with at most `keys_max` keys.
    pub(super) async fn put(
        &self,
        space: &Space,
        name: &DocumentName,
        key: &DocumentKey,
        value: Vec<u8>,
        keys_max: usize,
    ) -> Result<Entry, DocumentError> {
        if space.secret.is_none() {
            return Err(DocumentError::ReadOnly(name.clone()));
        }
        let bytes = value.len() as u64;
        self.check_clock()?;
        let _kept = self.inner.value_lock.read().await;
        let hash = self.inner.values.put(value).await?;
        let _lock = self.inner.writing.lock().await;
        let before = self.written(space, key).await?;
        match &before {
            Some(before) if (before.hash, before.bytes) == (hash, bytes) => {
                return Ok(before.clone());
            }
            Some(_) => {}
            None => {
                let mut size = self.inner.sizes.lock();
                let known = size.entry(space.id).or_default();
                if known.keys >= keys_max {
                    return Err(DocumentError::Full(name.clone()));
                }
                known.add(DocumentSize {
                    keys: 1,
                    entries: 1,
                    bytes,
                });
            }
        }
        self.write(space, key, before.as_ref(), Some((hash, bytes)))
            .await
    }

    /// Deletes a key, also when another node wrote it.
    ///
    /// # Errors
    /// When the document or the key is not known, or the store fails.
    pub async fn delete(
        &self,
        name: &DocumentName,
        key: &DocumentKey,
    ) -> Result<Entry, DocumentError> {
        let space = self.space(name).await?;
        let _lock = self.inner.writing.lock().await;
        let before = self.written(&space, key).await?;
        let exists = before.as_ref().is_some_and(|before| !before.is_deleted());
        if !exists {
            return Err(DocumentError::NoKey(name.clone(), key.clone()));
        }
        if space.secret.is_none() {
            return Err(DocumentError::ReadOnly(name.clone()));
        }
        self.check_clock()?;
        self.write(&space, key, before.as_ref(), None).await
    }

    /// Writes an entry of this node that replaces `before`. The caller holds the `writing` lock.
    pub(super) async fn write(
        &self,
        space: &Space,
        key: &DocumentKey,
        before: Option<&Entry>,
        value: Option<(BlobHash, u64)>,
    ) -> Result<Entry, DocumentError> {
        let inner = &self.inner;
        let stamp = next_stamp(clock::now(), before, MAX_TIMESTAMP_FUTURE_SHIFT);
        let stamp = stamp.ok_or(DocumentError::ClockBehind)?;
        let record = match value {
            Some((hash, bytes)) => Record::new(Hash::from_bytes(hash.0), bytes, stamp),
            None => Record::empty(stamp),
        };
        let secret = space
            .secret
            .as_ref()
            .context("write a read-only document")?;
        let entry =
            SignedEntry::from_parts(secret, &inner.author, stored_key(key.as_str()), record);
        let written = Entry::read(&entry).context("decode the new entry")?;
        // Inserted like an entry from another member. So the store needs no secret keys, and its file holds no second
        // copy of them.
        let own = inner.transport.id().0;
        let writing = async {
            for attempt in 1..=WRITE_ATTEMPTS {
                let inserted = inner
                    .store
                    .insert_remote(space.id, entry.clone(), own, ContentStatus::Complete)
                    .await;
                // Only an error of the first attempt counts. The store refuses a later attempt if it has got the same
                // entry back in the meantime.
                if attempt == 1 {
                    inserted?;
                }
                inner.store.flush_store().await?;
                // A successful flush does not prove that the entry is stored: another task's read may have flushed it
                // first, and received the error. So the entry is read back.
                if self
                    .written(space, key)
                    .await?
                    .is_some_and(|kept| kept.stamp_us >= stamp)
                {
                    return Ok(());
                }
            }
            bail!("the entry was not written to the disk")
        };
        writing
            .await
            .inspect_err(|_| inner.write_failed.notify_one())?;
        Ok(written)
    }
}
