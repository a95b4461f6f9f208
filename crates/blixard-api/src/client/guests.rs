//! Requests that reach the guests of VMs: console logs, tunnels, logins and live changes.

use std::io;
use std::str::FromStr;

use anyhow::anyhow;
use blixard_core::{VmChange, VmId, VmName};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use http::Method;
use hyper_util::rt::TokioIo;

use super::{
    ANSWER_TIMEOUT, Client, ClientError, answer_of, bytes_of, no_answer, unreachable,
    upgrade_request,
};
use crate::headers::{LOG_POSITION_HEADER, TUNNEL_UPGRADE, VM_HEADER};
use crate::views::{AdjustedView, LogIn, LoginView, VmView};
use blixard_transport::Protocol;
use blixard_transport::http::send_for_tunnel;

/// Stream of bytes to and from a guest. A read fails if the stream was cut.
pub type Tunnel = TokioIo<hyper::upgrade::Upgraded>;

/// Position in a VM's console log at which a response begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogStart {
    /// Begins with the last bytes of the log, as many as given.
    Last(u64),
    /// Begins after this many bytes of all output of the guest, which is where an earlier response ended. Output that
    /// is no longer kept is skipped.
    At(u64),
}

/// Console log of a VM, as a stream.
pub struct VmLog {
    /// Id of the VM. Another VM may have taken the name since the last request.
    pub vm: VmId,
    /// Number of bytes that the guest wrote before the first byte of `content`.
    pub position: u64,
    /// Output of the guest, without gaps. If the stream is cut off, it ends with an error.
    pub content: BoxStream<'static, io::Result<Bytes>>,
}

impl Client {
    /// Changes a VM. Its node then applies to a running guest what it can.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn change_vm(&self, name: &VmName, change: &VmChange) -> Result<VmView, ClientError> {
        self.call(
            Method::POST,
            &format!("/v1/vms/{name}/change"),
            Some(change),
        )
        .await
    }

    /// Returns when the running guest has the ports and the disk size of its VM, and if possible its size.
    ///
    /// # Errors
    /// With the reason why it does not.
    pub async fn adjust_vm(&self, name: &VmName) -> Result<AdjustedView, ClientError> {
        self.call(Method::POST, &format!("/v1/vms/{name}/adjust"), None::<&()>)
            .await
    }

    /// Returns a certificate with which a key logs in to the guest.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn log_in(&self, name: &VmName, request: &LogIn) -> Result<LoginView, ClientError> {
        self.call(
            Method::POST,
            &format!("/v1/vms/{name}/login"),
            Some(request),
        )
        .await
    }

    /// Connects to a TCP port of the guest. If the guest does not listen there, the tunnel ends without data.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn tunnel_to_port(&self, name: &VmName, port: u16) -> Result<Tunnel, ClientError> {
        self.tunnel(&format!("/v1/vms/{name}/tunnel?port={port}"))
            .await
    }

    /// Connects to the ssh server that accepts the logins of the cluster. In the VM of a container, that has another port
    /// than 22.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn tunnel_to_ssh(&self, name: &VmName) -> Result<Tunnel, ClientError> {
        self.tunnel(&path_of_ssh(name)).await
    }

    /// Connects to the guest's screen. The tunnel carries the VNC protocol.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn tunnel_to_screen(&self, name: &VmName) -> Result<Tunnel, ClientError> {
        self.tunnel(&format!("/v1/vms/{name}/screen")).await
    }

    /// Opens a tunnel on another connection than the one for requests, so that a reader that pauses delays no request.
    pub(super) async fn tunnel(&self, path: &str) -> Result<Tunnel, ClientError> {
        let opening = self.retry_while_busy(|| self.open_tunnel_once(path));
        tokio::time::timeout(ANSWER_TIMEOUT, opening)
            .await
            .map_err(|_| no_answer())?
    }

    async fn open_tunnel_once(&self, path: &str) -> Result<Tunnel, ClientError> {
        let node = blixard_core::EndpointId(*self.connect().await?.remote_id().as_bytes());
        let connection = self
            .transport
            .connect_for_tunnel(node, Protocol::Api)
            .await
            .map_err(unreachable)?;

        let request = self.with_project(upgrade_request(path, TUNNEL_UPGRADE)?);
        let answer = send_for_tunnel(&connection, request)
            .await
            .map_err(|error| self.send_failure(&connection, error))?;
        let answer = answer_of(answer).await?;
        self.report_stale(answer.headers());

        let stream = hyper::upgrade::on(answer)
            .await
            .map_err(|error| ClientError::Lost(error.into()))?;
        Ok(TokioIo::new(stream))
    }

    /// Returns the VM's console log from `start` on. With `follow`, continues with new output until the VM is deleted
    /// or the stream is dropped.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn vm_logs(
        &self,
        name: &VmName,
        follow: bool,
        start: LogStart,
    ) -> Result<VmLog, ClientError> {
        let start = match start {
            LogStart::Last(bytes) => format!("tail_bytes={bytes}"),
            LogStart::At(position) => format!("from={position}"),
        };
        let answer = self
            .open_stream(&format!("/v1/vms/{name}/logs?follow={follow}&{start}"))
            .await?;
        Ok(VmLog {
            vm: parse_header(answer.headers(), VM_HEADER)?,
            position: parse_header(answer.headers(), LOG_POSITION_HEADER)?,
            content: bytes_of(answer).boxed(),
        })
    }
}

fn parse_header<T: FromStr>(headers: &http::HeaderMap, name: &str) -> Result<T, ClientError> {
    let Some(text) = headers.get(name).and_then(|value| value.to_str().ok()) else {
        return Err(ClientError::Unreadable(anyhow!(
            "the response has no header {name}"
        )));
    };
    text.parse()
        .map_err(|_| ClientError::Unreadable(anyhow!("the response has an invalid header {name}")))
}

/// Returns the path of a tunnel to the ssh server. It also names port 22, because a node of release 0.3.0 ignores
/// `login`.
pub(super) fn path_of_ssh(name: &VmName) -> String {
    format!("/v1/vms/{name}/tunnel?port=22&login=true")
}
