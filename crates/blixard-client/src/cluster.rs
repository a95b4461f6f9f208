//! The handle through which callers use the library, and the progress that it reports.

use std::fmt;
use std::sync::Arc;

use blixard_api::{Client, ClientError, OperationView, VmView};
use blixard_core::ProjectName;
use tokio::sync::OnceCell;

use crate::error::Error;
use crate::hosts::Directory;
use crate::retry::{RETRY_TIMEOUT, retry};

/// Something that happens while a call of [`ClusterClient`] runs.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum Progress<'a> {
    /// The present state of a VM that the call waits for.
    Vm(&'a VmView),
    /// The present state of an operation that the call follows.
    Operation(&'a OperationView),
    /// A request has failed for a reason that passes, and is sent again.
    Retrying(&'a ClientError),
    /// A line for people about a problem that does not end the call.
    Note(&'a str),
    /// One of several errors. The call returns the last error, and reports the others in this way.
    Failed(&'a Error),
}

/// Client for work that takes several requests.
#[derive(Clone)]
pub struct ClusterClient {
    pub(crate) client: Client,
    on_progress: Arc<dyn Fn(Progress<'_>) + Send + Sync>,
    /// Names of the hosts, read when they are first needed.
    hosts: Arc<OnceCell<Arc<Directory>>>,
}

impl ClusterClient {
    /// Creates a client that sends its requests through `client`, and reports no progress.
    pub fn new(client: Client) -> Self {
        Self {
            client,
            on_progress: Arc::new(|_| {}),
            hosts: Arc::default(),
        }
    }

    /// Sets the function that receives the progress of all calls. The function must not block.
    #[must_use]
    pub fn on_progress(mut self, callback: impl Fn(Progress<'_>) + Send + Sync + 'static) -> Self {
        self.on_progress = Arc::new(callback);
        self
    }

    /// Returns the client for single requests.
    pub fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) fn report(&self, progress: Progress<'_>) {
        (self.on_progress)(progress);
    }

    /// Returns a copy that can use every member when its node goes away, and that reads the names of hosts anew.
    pub(crate) async fn with_members(&self) -> Result<Self, ClientError> {
        Ok(Self {
            client: self.client.with_members().await?,
            on_progress: self.on_progress.clone(),
            hosts: Arc::default(),
        })
    }

    /// Returns a copy that works in one project, or in all projects of its key.
    pub(crate) fn in_project(&self, project: Option<&ProjectName>) -> Self {
        let mut copy = self.clone();
        copy.client = copy.client.in_project(project);
        copy
    }

    pub(crate) async fn hosts(&self) -> Result<&Arc<Directory>, ClientError> {
        self.hosts
            .get_or_try_init(|| async {
                let names = self.client.node_names().await?;
                Ok(Arc::new(Directory::new(names)))
            })
            .await
    }

    /// Repeats a request while the cluster has no leader, or the node that was asked is lost.
    pub(crate) async fn patiently<T>(
        &self,
        request: impl AsyncFn(&Client) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        retry(
            &mut self.client.clone(),
            RETRY_TIMEOUT,
            |error| self.report(Progress::Retrying(error)),
            request,
        )
        .await
    }
}

impl fmt::Debug for ClusterClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterClient").finish_non_exhaustive()
    }
}
