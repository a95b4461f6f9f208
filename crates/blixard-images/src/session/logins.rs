//! Finds the login that `docker login` has stored for a registry, in Docker's file or through its credential program.
//! Without one, the login of `podman login` counts.

use std::time::Duration;

use docker_credential::{CredentialRetrievalError, DockerCredential};
use tokio::sync::oneshot;

use crate::downloader::Downloader;

/// Name of Docker Hub in references, and the name under which Docker stores its login.
pub(crate) const DOCKER_HUB: &str = "docker.io";
const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";
/// Time limit for a credential program, which may ask its user to unlock a key ring.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(30);
/// Answer of a credential program that has no login for a registry.
const NOT_FOUND: &str = "credentials not found";

/// Returns the login for a registry. A public image needs none, so a failure causes only a warning.
pub(super) async fn find(downloader: &Downloader, registry: &str) -> Option<DockerCredential> {
    // The clients of a node must not get the private images of its administrator.
    if !downloader.is_of_user() {
        return None;
    }

    // This is a plain thread, because Tokio's shutdown would wait for a blocking task whose credential program hangs.
    let (sender, found) = oneshot::channel();
    let name = registry.to_owned();
    std::thread::spawn(move || sender.send(read(&name)));

    let reason = match tokio::time::timeout(PROGRAM_TIMEOUT, found).await {
        Ok(Ok(Ok(login))) => return Some(login),
        Ok(Ok(Err(error))) => failure_of(error)?,
        _ => "its credential program does not answer".to_owned(),
    };
    downloader.note(&format!(
        "warning: Docker's login for {registry} is left out: {reason}"
    ));
    None
}

fn read(registry: &str) -> Result<DockerCredential, CredentialRetrievalError> {
    let key = if registry == DOCKER_HUB {
        DOCKER_HUB_KEY
    } else {
        registry
    };
    // A failure of Docker's credential program matters more than a missing file of Podman.
    docker_credential::get_credential(key)
        .or_else(|error| docker_credential::get_podman_credential(registry).map_err(|_| error))
}

/// Describes a failure, unless there is just no login. The output of a program may have a secret, so it stays hidden.
fn failure_of(error: CredentialRetrievalError) -> Option<String> {
    use CredentialRetrievalError::{
        ConfigNotFound, ConfigReadError, HelperFailure, NoCredentialConfigured,
    };
    match error {
        // The library does not tell a missing file from a damaged one.
        NoCredentialConfigured | ConfigNotFound | ConfigReadError => None,
        HelperFailure { stdout, .. } if stdout.contains(NOT_FOUND) => None,
        HelperFailure { helper, .. } => Some(format!("{helper} has failed")),
        other => Some(other.to_string().to_lowercase()),
    }
}
