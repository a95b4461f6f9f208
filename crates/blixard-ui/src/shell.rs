//! A shell of root in a guest, over ssh. Each has a new key, which the cluster signs for the user.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use blixard_api::{Fault, FaultKind, LoginView, ssh};
use blixard_core::{EndpointId, VmName};
use http::Method;
use russh::Channel;
use russh::client::{self, Handle, Msg};
use russh::keys::{Certificate, PrivateKey, PrivateKeyWithHashAlg, PublicKeyOrCertificate};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::cluster::{Cluster, unavailable};
use crate::socket::Socket;
use crate::terminal::{self, Size};

/// Time limit for the handshake, and for the login. An emulated guest that boots needs many seconds.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

struct Guest;

impl client::Handler for Guest {
    type Error = russh::Error;

    /// The tunnel leads to exactly one guest, so its key needs no check.
    async fn check_server_key(&mut self, _: &PublicKeyOrCertificate) -> Result<bool, Self::Error> {
        Ok(true)
    }
}

pub(crate) async fn show(
    socket: &mut Socket,
    cluster: &Cluster,
    user: EndpointId,
    vm: &VmName,
) -> Result<(), Fault> {
    let connecting = client::connect_stream(Arc::default(), cluster.ssh(user, vm).await?, Guest);
    let Ok(Ok(mut connection)) = timeout(STEP_TIMEOUT, connecting).await else {
        return Err(Fault::new(
            FaultKind::Unavailable,
            "the guest's ssh server does not answer: it may still be booting",
        ));
    };

    let mut secret = [0; 32];
    getrandom::fill(&mut secret)
        .map_err(|error| Fault::new(FaultKind::Internal, error.to_string()))?;
    let key = ssh::Key::of_client(&secret);
    let request = json!({ "key": key.public_key().to_string() }).to_string();
    let login: LoginView = cluster
        .call(user, Method::POST, &format!("/v1/vms/{vm}/login"), request)
        .await?;
    let channel = timeout(
        STEP_TIMEOUT,
        log_in(&mut connection, &key, &login.certificate),
    )
    .await;
    let (mut output, input) = channel
        .context("the guest does not answer the login")
        .flatten()
        .map_err(unavailable)?
        .split();

    let (size, mut sizes) = watch::channel(Size::default());
    let resize = async {
        // The page sends its size first of all.
        sizes.changed().await?;
        let Size { columns, rows } = *sizes.borrow_and_update();
        input
            .request_pty(
                false,
                "xterm-256color",
                columns.into(),
                rows.into(),
                0,
                0,
                &[],
            )
            .await?;
        input.request_shell(false).await?;
        while sizes.changed().await.is_ok() {
            let Size { columns, rows } = *sizes.borrow_and_update();
            input
                .window_change(columns.into(), rows.into(), 0, 0)
                .await?;
        }
        anyhow::Ok(())
    };
    tokio::select! {
        biased;
        ended = terminal::show(socket, output.make_reader(), input.make_writer(), size, Duration::ZERO) => ended,
        ended = resize => ended.map_err(unavailable),
    }
}

async fn log_in(
    connection: &mut Handle<Guest>,
    key: &ssh::Key,
    certificate: &str,
) -> anyhow::Result<Channel<Msg>> {
    let key = PrivateKeyWithHashAlg::new(
        Arc::new(PrivateKey::from_openssh(key.private_file())?),
        None,
    );
    let answer = connection.authenticate_openssh_cert(
        ssh::USER,
        key,
        Certificate::from_openssh(certificate.trim())?,
    );
    ensure!(
        answer.await?.success(),
        "the guest refuses the login as root: it must have run cloud-init, and allow root to log in with a key"
    );
    Ok(connection.channel_open_session().await?)
}
