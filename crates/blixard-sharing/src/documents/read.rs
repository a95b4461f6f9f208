//! Reads documents.

use blixard_core::{BlobHash, DocumentKey, DocumentName};
use iroh_docs::api::RpcResult;
use iroh_docs::store::{FlatQuery, Query, QueryBuilder, SortBy, SortDirection};
use iroh_docs::{ContentStatus, SignedEntry};
use tokio::sync::mpsc;

use super::stored::{Entry, Space, by_key, latest, stored_key};
use super::{Contact, DocumentError, Documents, Spaces};

/// Capacity of the channel between the store and a reader.
const WAITING_ENTRIES: usize = 64;

/// A document in a list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    /// Name of the document.
    pub name: DocumentName,
    /// Number of keys.
    pub keys: usize,
    /// Total size of the values.
    pub bytes: u64,
    /// For a document of another cluster: true when it can be written here, and the state of that cluster.
    pub origin: Option<(bool, Contact)>,
    /// True when images are published in it.
    pub is_catalog: bool,
}

/// An entry that a query has found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    /// The entry.
    pub entry: Entry,
    /// True for the current entry of its key: no other one was written later.
    pub is_current: bool,
    /// True when its value is on this node.
    pub has_value: bool,
}

impl Documents {
    /// Returns the documents, sorted by name.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn list(&self) -> Result<Vec<Listed>, DocumentError> {
        let mut listed = Vec::new();
        let Spaces { own, joined, .. } = self.spaces().await?;
        let own = own.into_iter().map(|(name, space)| (name, space, false));
        let joined = joined.into_iter().map(|(name, space)| (name, space, true));
        for (name, space, is_joined) in own.chain(joined) {
            let mut keys = 0;
            let mut bytes = 0;
            for entry in latest(self.entries_of(&space).await?) {
                if !entry.is_deleted() {
                    keys += 1;
                    bytes += entry.bytes;
                }
            }

            let (origin, is_catalog) = if is_joined {
                let contact = self.contact(&name).unwrap_or_default();
                let origin = (space.secret.is_some(), contact);
                (Some(origin), self.secret_of(&name).is_some())
            } else {
                (None, name == DocumentName::catalog())
            };
            listed.push(Listed {
                name,
                keys,
                bytes,
                origin,
                is_catalog,
            });
        }
        listed.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(listed)
    }

    /// Returns the current entry of each key that begins with `prefix`. With `all`, returns the last entry of each
    /// author under these keys, deletions included.
    ///
    /// # Errors
    /// When the document is not known or the store fails.
    pub async fn entries(
        &self,
        name: &DocumentName,
        prefix: &str,
        all: bool,
    ) -> Result<Vec<Found>, DocumentError> {
        let space = self.space(name).await?;
        let entries = self.query(&space, Query::key_prefix(prefix)).await?;
        let mut found = Vec::new();
        for group in by_key(entries) {
            for (position, entry) in group.into_iter().enumerate() {
                let is_current = position == 0;
                if all || (is_current && !entry.is_deleted()) {
                    let has_value = entry.is_deleted() || self.inner.values.has(entry.hash);
                    found.push(Found {
                        entry,
                        is_current,
                        has_value,
                    });
                }
            }
        }
        Ok(found)
    }

    /// Returns the current entry of a key with its value. Fetches the value when it is not on this node.
    ///
    /// # Errors
    /// When the document or key is not known, the value is not available, or the store fails.
    pub async fn get(
        &self,
        name: &DocumentName,
        key: &DocumentKey,
    ) -> Result<(Entry, Vec<u8>), DocumentError> {
        let space = self.space(name).await?;
        let mut tried = None;
        loop {
            let written = self
                .written(&space, key)
                .await?
                .filter(|entry| !entry.is_deleted());
            let entry = written.ok_or_else(|| DocumentError::NoKey(name.clone(), key.clone()))?;
            if let Some(value) = self.inner.values.get(entry.hash).await {
                return Ok((entry, value));
            }
            // The value may have been replaced and removed in the meantime.
            if tried == Some(entry.hash) || !self.fetch(space.id, &entry).await {
                return Err(DocumentError::NotHere(name.clone(), key.clone()));
            }
            tried = Some(entry.hash);
        }
    }

    /// Returns the current entry of a key in a joined document, with its value.
    ///
    /// # Errors
    /// See [`Self::get`]. Also when the cluster has its own document of this name, which would be read instead.
    pub async fn get_joined(
        &self,
        name: &DocumentName,
        key: &DocumentKey,
    ) -> Result<(Entry, Vec<u8>), DocumentError> {
        let found = self.get(name, key).await;
        // Checked last, because the cluster's own document may arrive from another member during the read.
        let is_hidden = self.inner.open.borrow().own.contains_key(name);
        if is_hidden {
            Err(DocumentError::NameTaken(name.clone()))
        } else {
            found
        }
    }

    /// Returns the hash of a key's value, or `None` when the key or the document does not exist.
    ///
    /// # Errors
    /// When the documents are not open or the store fails.
    pub async fn hash(
        &self,
        name: &DocumentName,
        key: &DocumentKey,
    ) -> Result<Option<BlobHash>, DocumentError> {
        let Some(space) = self.spaces().await?.get(name).cloned() else {
            return Ok(None);
        };
        let written = self
            .written(&space, key)
            .await?
            .filter(|entry| !entry.is_deleted());
        Ok(written.map(|entry| entry.hash))
    }

    /// Returns the current entry of a key, which may be a deletion.
    pub(super) async fn written(
        &self,
        space: &Space,
        key: &DocumentKey,
    ) -> anyhow::Result<Option<Entry>> {
        let entries = self
            .query(space, Query::key_exact(stored_key(key.as_str())))
            .await?;
        Ok(latest(entries).next())
    }

    /// Returns all entries of a document.
    pub(super) async fn entries_of(&self, space: &Space) -> anyhow::Result<Vec<Entry>> {
        self.query(space, Query::all()).await
    }

    /// Returns all entries of a document with their signatures, sorted by key and author.
    pub(super) async fn signed_entries(&self, space: &Space) -> anyhow::Result<Vec<SignedEntry>> {
        self.query_signed(space, Query::all()).await
    }

    async fn query(
        &self,
        space: &Space,
        query: QueryBuilder<FlatQuery>,
    ) -> anyhow::Result<Vec<Entry>> {
        // Entries that cannot be decoded come from another version or from an attacker. They are ignored.
        Ok(self
            .query_signed(space, query)
            .await?
            .iter()
            .filter_map(Entry::read)
            .collect())
    }

    async fn query_signed(
        &self,
        space: &Space,
        query: QueryBuilder<FlatQuery>,
    ) -> anyhow::Result<Vec<SignedEntry>> {
        let query = query
            .include_empty()
            .sort_by(SortBy::KeyAuthor, SortDirection::Asc);
        let (send, mut found) = mpsc::channel::<RpcResult<SignedEntry>>(WAITING_ENTRIES);
        self.inner
            .store
            .get_many(space.id, query.into(), send.into())
            .await?;
        let mut entries = Vec::new();
        while let Some(entry) = found.recv().await {
            entries.push(entry?);
        }
        let undone = self.inner.deletions.lock().restore(&mut entries);
        for deletion in undone {
            let own = self.inner.transport.id().0;
            let again =
                self.inner
                    .store
                    .insert_remote(space.id, deletion, own, ContentStatus::Complete);
            if let Err(error) = again.await {
                tracing::debug!(
                    error = format!("{error:#}"),
                    "failed to restore a deletion; retrying at the next read"
                );
            }
        }
        Ok(entries)
    }
}
