//! Small nodes for tests: a real endpoint on loopback, and a real store in a directory of its own.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_core::{BlobHash, DiskFormat, DiskPart, EndpointId, Manifest, Part};
use bytes::Bytes;
use futures::StreamExt;
use tokio::sync::watch;

use crate::{CacheMax, FetchError, Holder, Images, ImportedBlob, Progress};
use blixard_transport::{Handler, Protocol, SecretKey, Transport, TransportConfig, handler};
use iroh_blobs::protocol::RequestType;

/// Time limit for one operation. No test takes anywhere near this long; one that does is stuck.
const DEADLINE: Duration = Duration::from_secs(120);
/// Time limit for what happens on its own a moment later. Shorter than the interval at which unused blobs are removed
/// without a notification.
pub const SOON: Duration = Duration::from_secs(30);
const MIB: usize = 1 << 20;
/// Number of bytes that a program usually reads at once.
const CHUNK_BYTES: usize = 256 << 10;

pub struct TestNode {
    pub images: Images,
    pub transport: Transport,
    pub dir: PathBuf,
    pub(crate) _temp: Option<tempfile::TempDir>,
}

impl TestNode {
    pub async fn start() -> Self {
        let temp = tempfile::tempdir().unwrap();
        let mut node = Self::start_in(temp.path(), SecretKey::generate()).await;
        node._temp = Some(temp);
        node
    }

    /// Starts a node whose images may take at most `bytes_max` of the disk.
    pub async fn start_within(bytes_max: u64) -> Self {
        let temp = tempfile::tempdir().unwrap();
        let mut node = Self::open(
            temp.path(),
            SecretKey::generate(),
            CacheMax::Bytes(bytes_max),
        )
        .await;
        node._temp = Some(temp);
        node
    }

    pub async fn start_in(dir: &Path, key: SecretKey) -> Self {
        Self::open(dir, key, CacheMax::Unlimited).await
    }

    async fn open(dir: &Path, key: SecretKey, max: CacheMax) -> Self {
        let transport = open_transport(key).await;
        let images = Images::open(dir.to_owned(), transport.clone(), max)
            .await
            .unwrap();
        transport.serve(vec![(Protocol::Blobs, images.handler())]);
        Self {
            images,
            transport,
            dir: dir.to_owned(),
            _temp: None,
        }
    }

    pub fn id(&self) -> EndpointId {
        self.transport.id()
    }

    pub async fn import(&self, content: &[u8]) -> ImportedBlob {
        self.images.import(chunks(content)).await.unwrap()
    }

    /// Imports and keeps a disk.
    pub async fn import_disk(&self, content: &[u8]) -> Manifest {
        let blob = self.import(content).await;
        let manifest = disk(Part {
            hash: blob.hash,
            bytes: blob.bytes,
        });
        self.images.keep(manifest.id(), &manifest).await.unwrap();
        manifest
    }

    /// Imports and keeps a disk with the index of its chunks.
    pub async fn import_indexed(&self, content: &[u8]) -> Manifest {
        let blob = self.import(content).await;
        let index = blob.index.clone().unwrap();
        self.keep_indexed(
            Part {
                hash: blob.hash,
                bytes: blob.bytes,
            },
            index,
        )
        .await
    }

    /// Keeps a disk that is on this node, with these bytes as its chunk index.
    pub async fn keep_indexed(&self, part: Part, index: Bytes) -> Manifest {
        let index = self.images.import_index(index).await.unwrap();
        let chunks = Some(Part {
            hash: index.hash,
            bytes: index.bytes,
        });
        let manifest = Manifest::Disk(DiskPart {
            part,
            format: DiskFormat::Raw,
            virtual_bytes: part.bytes,
            chunks,
        });
        self.images.keep(manifest.id(), &manifest).await.unwrap();
        manifest
    }

    /// Disk space that a blob's file takes, in bytes.
    pub async fn allocated(&self, hash: BlobHash) -> u64 {
        let meta = std::fs::metadata(self.images.path(hash).await.unwrap()).unwrap();
        meta.blocks() * 512
    }

    pub async fn fetch(
        &self,
        manifest: &Manifest,
        sources: &[&Self],
    ) -> Result<Progress, FetchError> {
        let sources: Vec<_> = sources.iter().map(|source| source.id()).collect();
        let progress = watch::Sender::default();
        self.fetch_from(manifest, &sources, &progress).await?;
        Ok(*progress.borrow())
    }

    /// Fetches from nodes that are listed as complete sources.
    pub async fn fetch_from(
        &self,
        manifest: &Manifest,
        sources: &[EndpointId],
        progress: &watch::Sender<Progress>,
    ) -> Result<(), FetchError> {
        self.images.keep(manifest.id(), manifest).await.unwrap();
        let (_, holders) = watch::channel(sources.iter().copied().map(whole).collect());
        in_time(self.images.fetch(manifest, holders, progress)).await
    }

    /// Fetches like the transfer queue, which begins again when sources fail. On a busy host, nothing may move for as
    /// long as a source may be silent. Returns the sum of all attempts.
    pub async fn bring(&self, manifest: &Manifest, holders: &[Holder]) -> Progress {
        self.images.keep(manifest.id(), manifest).await.unwrap();
        let mut sum = Progress::default();
        let attempts = async {
            loop {
                let (_, known) = watch::channel(holders.to_vec());
                let progress = watch::Sender::default();
                let fetched = self.images.fetch(manifest, known, &progress).await;
                let Progress {
                    bytes_received,
                    bytes_reused,
                    bytes_zero,
                    ..
                } = sum;
                sum = *progress.borrow();
                sum.bytes_received += bytes_received;
                sum.bytes_reused += bytes_reused;
                sum.bytes_zero += bytes_zero;
                match fetched {
                    Ok(()) => return sum,
                    Err(FetchError::AllSourcesFailed(_)) => {}
                    Err(error) => panic!("{error}"),
                }
            }
        };
        in_time(attempts).await
    }

    /// Fetches until `bytes` of the image are present, then stops.
    pub async fn fetch_part(&self, manifest: &Manifest, source: &Self, bytes: u64) {
        let progress = watch::Sender::default();
        let mut seen = progress.subscribe();
        let sources = [source.id()];
        tokio::select! {
            ended = self.fetch_from(manifest, &sources, &progress) => panic!("it ended too soon: {ended:?}"),
            seen = seen.wait_for(|progress| progress.bytes_done >= bytes) => { seen.unwrap(); }
        }
    }

    pub async fn content(&self, manifest: &Manifest) -> Vec<u8> {
        let mut content = Vec::new();
        for part in manifest.parts() {
            content.extend(std::fs::read(self.images.path(part.hash).await.unwrap()).unwrap());
        }
        content
    }

    pub async fn stop(self) {
        self.transport.close().await;
        self.images.close();
    }
}

pub async fn open_transport(key: SecretKey) -> Transport {
    let bind = vec!["127.0.0.1:0".parse().unwrap()];
    Transport::open(TransportConfig {
        key,
        bind,
        uses_relays: false,
    })
    .await
    .unwrap()
}

/// Endpoint that implements the blob protocol in its own way.
pub async fn custom_source(handler: Handler) -> Transport {
    let transport = open_transport(SecretKey::generate()).await;
    transport.serve(vec![(Protocol::Blobs, handler)]);
    transport
}

pub fn introduce(transports: &[&Transport]) {
    for one in transports {
        one.access()
            .set_members(transports.iter().map(|other| other.id()));
        for other in transports {
            one.learn(&other.address());
        }
    }
}

/// Starts `N` nodes that are members of one cluster.
pub async fn members<const N: usize>() -> [TestNode; N] {
    let mut nodes = Vec::new();
    for _ in 0..N {
        nodes.push(TestNode::start().await);
    }
    introduce(&nodes.iter().map(|node| &node.transport).collect::<Vec<_>>());
    nodes.try_into().ok().unwrap()
}

/// Node that is listed as a complete source of an image.
pub fn whole(endpoint: EndpointId) -> Holder {
    Holder {
        endpoint,
        is_whole: true,
        same_site: None,
        catalog_secret: None,
    }
}

pub fn disk(part: Part) -> Manifest {
    Manifest::Disk(DiskPart {
        part,
        format: DiskFormat::Raw,
        virtual_bytes: part.bytes,
        chunks: None,
    })
}

/// Random bytes that do not compress, different for each seed.
pub fn random(seed: u8, bytes: usize) -> Vec<u8> {
    let mut content = vec![0; bytes];
    blake3::Hasher::new()
        .update(&[seed])
        .finalize_xof()
        .fill(&mut content);
    content
}

pub fn chunks(
    content: &[u8],
) -> impl futures::Stream<Item = std::io::Result<Bytes>> + Send + use<> {
    futures::stream::iter(
        content
            .chunks(CHUNK_BYTES)
            .map(Bytes::copy_from_slice)
            .map(Ok)
            .collect::<Vec<_>>(),
    )
}

/// Waits for a future, for at most `DEADLINE`.
pub async fn in_time<Fut: Future>(future: Fut) -> Fut::Output {
    tokio::time::timeout(DEADLINE, future)
        .await
        .expect("the operation did not end in time")
}

/// Waits until a condition holds. Panics with `what` if it does not hold in time.
pub async fn eventually<Fut: Future<Output = bool>>(what: &str, holds: impl Fn() -> Fut) {
    let wait = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(SOON, wait)
        .await
        .unwrap_or_else(|_| panic!("never: {what}"));
}

pub async fn all_bytes(
    content: impl futures::Stream<Item = std::io::Result<Bytes>>,
) -> std::io::Result<Vec<u8>> {
    let mut content = std::pin::pin!(content);
    let mut all = Vec::new();
    while let Some(bytes) = content.next().await {
        all.extend_from_slice(&bytes?);
    }
    Ok(all)
}

/// Forwards requests to an honest node, and changes one bit of each answer.
pub fn corrupting_proxy(transport: Transport, honest: EndpointId) -> Handler {
    /// Offset of the changed byte. It lies behind the proofs at the beginning of an answer, within its content.
    const BENT_BYTE: usize = 40_000;
    handler(move |connection| {
        let transport = transport.clone();
        async move {
            let onward = transport.connect(honest, Protocol::Blobs).await.unwrap();
            while let Ok((mut send, mut recv)) = connection.accept_bi().await {
                let onward = onward.clone();
                tokio::spawn(async move {
                    let Ok(request) = recv.read_to_end(MIB).await else {
                        return;
                    };
                    let is_get = request.first() == Some(&(RequestType::Get as u8));
                    let (mut ask, mut answer) = onward.open_bi().await.unwrap();
                    ask.write_all(&request).await.unwrap();
                    ask.finish().unwrap();
                    let mut bent = BENT_BYTE;
                    while let Ok(Some(chunk)) = answer.read_chunk(MIB).await {
                        let mut bytes = chunk.to_vec();
                        if let Some(byte) = bytes.get_mut(bent).filter(|_| is_get) {
                            *byte ^= 1;
                            bent = usize::MAX;
                        }
                        bent = if bent == usize::MAX {
                            bent
                        } else {
                            bent.saturating_sub(bytes.len())
                        };
                        if send.write_all(&bytes).await.is_err() {
                            return;
                        }
                    }
                    // A client that noticed the change has disconnected.
                    let _ = send.finish();
                });
            }
        }
    })
}
