//! Imports images for users: downloads or receives a disk, converts it, and sends it to the cluster.
//!
//! A download continues when its page is closed. The list of imports is only in the server's memory.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use blixard_api::headers::{ALL_PROJECTS, PROJECT_HEADER};
use blixard_api::{BlobView, ClientView, Fault, FaultKind};
use blixard_core::{ClientRole, EndpointId, ImageName, ProjectName, Rights, UnixMs};
use blixard_runtime::tasks;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, TryStreamExt};
use http::{HeaderMap, Method, Request, header};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio_util::io::ReaderStream;
use tokio_util::sync::CancellationToken;

use crate::cluster::{self, Cluster, unavailable};

/// Imports that run at the same time, and those that are listed with the failed ones.
const RUNNING_MAX: usize = 4;
const LISTED_MAX: usize = 64;
const CHUNK_BYTES: usize = 256 << 10;

/// Disk that a user wants to import.
pub enum ImageOrigin {
    /// A file from the user's browser.
    Upload(BoxStream<'static, io::Result<Bytes>>),
    /// A file on a server.
    Download {
        /// A URL, or a name of the catalog.
        source: String,
        /// A hash, or the URL of a list of hashes.
        checksum: Option<String>,
    },
}

impl ImageOrigin {
    /// Returns true unless it is an upload, or a name of the catalog with the catalog's checksum or a plain hash.
    fn has_url(&self) -> bool {
        let Self::Download { source, checksum } = self else {
            return false;
        };
        checksum
            .iter()
            .chain([source])
            .any(|text| text.contains([':', '/']))
    }
}

type Catalog = fn() -> BoxFuture<'static, anyhow::Result<Value>>;
type Prepare = fn(ImageOrigin, ImportProgress) -> BoxFuture<'static, anyhow::Result<File>>;

/// Functions of the command line that download and convert disks.
#[derive(Debug, Clone, Copy)]
pub struct ImageTools {
    catalog: Catalog,
    prepare: Prepare,
}

impl ImageTools {
    /// `catalog` returns what `blixard image search -o json` prints. `prepare` returns a qcow2 or raw disk.
    pub fn new(catalog: Catalog, prepare: Prepare) -> Self {
        Self { catalog, prepare }
    }
}

#[derive(Debug, Clone, Default, Serialize)]
struct Status {
    step: String,
    bytes_done: u64,
    bytes_total: Option<u64>,
    failure: Option<String>,
}

/// Progress of one import. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct ImportProgress(Arc<Mutex<Status>>);

impl ImportProgress {
    /// Sets the current step, and how far it is.
    pub fn set(&self, step: &str, bytes_done: u64, bytes_total: Option<u64>) {
        let mut status = self.status();
        status.step = step.to_owned();
        status.bytes_done = bytes_done;
        status.bytes_total = bytes_total;
    }

    fn status(&self) -> MutexGuard<'_, Status> {
        self.0.lock()
    }

    /// Counts the content of a stream as a step.
    fn of<S: Stream<Item = io::Result<Bytes>>>(
        &self,
        step: &'static str,
        total: Option<u64>,
        content: S,
    ) -> impl Stream<Item = io::Result<Bytes>> + use<S> {
        let progress = self.clone();
        let mut done = 0;
        content.inspect_ok(move |bytes| {
            done += bytes.len() as u64;
            progress.set(step, done, total);
        })
    }
}

#[derive(Deserialize)]
struct Download {
    source: String,
    checksum: Option<String>,
}

/// Image that an import adds.
struct NewImage<'a> {
    name: &'a ImageName,
    is_data: bool,
    /// Its owner. Without one, it is the user's only project, or all projects share the image.
    project: Option<ProjectName>,
}

type Listed = BTreeMap<(EndpointId, ImageName), (ImportProgress, CancellationToken)>;

/// Imports of all users that run or have failed. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Imports {
    pub(crate) tools: Option<ImageTools>,
    listed: Arc<Mutex<Listed>>,
}

impl Imports {
    fn listed(&self) -> MutexGuard<'_, Listed> {
        self.listed.lock()
    }

    pub(crate) async fn answer(
        &self,
        cluster: &Arc<Cluster>,
        user: EndpointId,
        request: Request<Body>,
    ) -> Result<Json<Value>, Fault> {
        let (head, body) = request.into_parts();
        let Some(name) = head.uri.path().strip_prefix("/imports/") else {
            return Ok(Json(match (head.uri.path(), self.tools) {
                ("/catalog", Some(tools)) => (tools.catalog)().await.map_err(unavailable)?,
                ("/catalog", None) => json!([]),
                _ => self.of_user(user),
            }));
        };
        let name: ImageName = name
            .parse()
            .map_err(|error| Fault::new(FaultKind::BadRequest, format!("{error}")))?;
        let project = project_of(&head.headers)?;
        let received = CancellationToken::new();
        let progress = ImportProgress::default();
        let origin = match head.method {
            Method::DELETE => {
                self.listed()
                    .remove(&(user, name))
                    .into_iter()
                    .for_each(|(_, cancelled)| cancelled.cancel());
                return Ok(Json(Value::Null));
            }
            Method::POST => {
                let Download { source, checksum } = cluster::json(body).await?;
                received.cancel();
                ImageOrigin::Download { source, checksum }
            }
            Method::PUT => {
                let total = head
                    .headers
                    .get(header::CONTENT_LENGTH)
                    .and_then(|value| value.to_str().ok()?.parse().ok());
                let guard = received.clone().drop_guard();
                let content = body.into_data_stream().map_err(move |error| {
                    let _held_until_the_stream_is_dropped = &guard;
                    io::Error::other(error)
                });
                ImageOrigin::Upload(progress.of("uploading", total, content).boxed())
            }
            _ => {
                return Err(Fault::new(
                    FaultKind::NotFound,
                    "the dashboard has no such request",
                ));
            }
        };

        check_role(cluster, user, project.as_ref(), origin.has_url()).await?;
        let cancelled = self.add(user, &name, &progress)?;
        let imports = self.clone();
        let cluster = cluster.clone();
        let is_data = head.uri.query() == Some("data=true");
        tasks::spawn(async move {
            let image = NewImage {
                name: &name,
                is_data,
                project,
            };
            let work = import(&cluster, user, image, origin, imports.tools, &progress);
            match cancelled.run_until_cancelled(work).await {
                Some(Ok(())) => drop(imports.listed().remove(&(user, name))),
                Some(Err(fault)) => progress.status().failure = Some(fault.message),
                None => {}
            }
        });
        // A browser stops sending its file when it gets the answer.
        received.cancelled().await;
        Ok(Json(Value::Null))
    }

    fn of_user(&self, user: EndpointId) -> Value {
        let listed = self.listed();
        let own = listed.iter().filter(|((owner, _), _)| *owner == user);
        own.map(|((_, name), (progress, _))| json!({ "name": name, "status": *progress.status() }))
            .collect()
    }

    fn add(
        &self,
        user: EndpointId,
        name: &ImageName,
        progress: &ImportProgress,
    ) -> Result<CancellationToken, Fault> {
        let mut listed = self.listed();
        let key = (user, name.clone());
        let runs = |(progress, _): &(ImportProgress, CancellationToken)| {
            progress.status().failure.is_none()
        };
        if listed.get(&key).is_some_and(runs) {
            return Err(Fault::new(
                FaultKind::Conflict,
                format!("image {name} is being imported: see the page Operations"),
            ));
        }
        if listed.values().filter(|import| runs(import)).count() >= RUNNING_MAX {
            return Err(Fault::new(
                FaultKind::Conflict,
                format!("{RUNNING_MAX} imports run: wait until one has ended"),
            ));
        }
        if listed.len() >= LISTED_MAX {
            listed.retain(|_, import| runs(import));
        }
        progress.set("starting", 0, None);
        let cancelled = CancellationToken::new();
        listed.insert(key, (progress.clone(), cancelled.clone()));
        Ok(cancelled)
    }
}

/// Returns the project that a request has chosen.
fn project_of(headers: &HeaderMap) -> Result<Option<ProjectName>, Fault> {
    let Some(value) = headers
        .get(PROJECT_HEADER)
        .filter(|value| *value != ALL_PROJECTS)
    else {
        return Ok(None);
    };
    let project = String::from_utf8_lossy(value.as_bytes()).parse();
    project
        .map(Some)
        .map_err(|error| Fault::new(FaultKind::BadRequest, format!("{error}")))
}

/// Checks the role before the server works for a user. A node can reach servers that its operators cannot.
async fn check_role(
    cluster: &Cluster,
    user: EndpointId,
    project: Option<&ProjectName>,
    has_url: bool,
) -> Result<(), Fault> {
    let Cluster::Local(_) = cluster else {
        return Ok(());
    };
    let (least, refusal) = if has_url {
        (
            ClientRole::Admin,
            "a node downloads from a URL only for the role admin: upload the file, or use `blixard ui`",
        )
    } else {
        (ClientRole::Operator, "an import needs the role operator")
    };
    let caller: ClientView = cluster.call(user, Method::GET, "/v1/caller", ()).await?;
    // The node has left out the grants that have ended.
    let rights = Rights::of(&caller.grants, UnixMs(0));
    let project = project.or(rights.only_project());
    if rights.in_project(project.map_or(ProjectName::DEFAULT, ProjectName::as_str)) >= Some(least) {
        Ok(())
    } else {
        Err(Fault::new(FaultKind::Forbidden, refusal))
    }
}

async fn import(
    cluster: &Cluster,
    user: EndpointId,
    image: NewImage<'_>,
    origin: ImageOrigin,
    tools: Option<ImageTools>,
    progress: &ImportProgress,
) -> Result<(), Fault> {
    let content = match (tools, origin) {
        (Some(tools), origin) => {
            let disk = (tools.prepare)(origin, progress.clone())
                .await
                .map_err(unavailable)?;
            let total = disk.metadata().ok().map(|facts| facts.len());
            let content = ReaderStream::with_capacity(tokio::fs::File::from_std(disk), CHUNK_BYTES);
            progress
                .of("sending to the cluster", total, content)
                .boxed()
        }
        (None, ImageOrigin::Upload(content)) => content,
        (None, _) => {
            return Err(Fault::new(
                FaultKind::Conflict,
                "this node cannot download: upload the file",
            ));
        }
    };
    let blob: BlobView = cluster
        .call(user, Method::POST, "/v1/blobs", Body::from_stream(content))
        .await?;

    progress.set("checking", 0, None);
    let request =
        json!({ "name": image.name, "source": { "kind": "disk", "disk": blob.hash } }).to_string();
    let path = if image.is_data {
        "/v1/images?data=true"
    } else {
        "/v1/images"
    };
    cluster
        .send(
            user,
            image.project.as_ref(),
            Method::POST,
            path,
            request.into(),
        )
        .await
        .map(drop)
}
