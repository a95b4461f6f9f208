//! Messages on the socket of a host's router, which may carry descriptors, and the requests that drivers and guards send.
//!
//! A message is its length in four bytes, and JSON. Its descriptors come with the length.

use std::fs::{self, DirEntry, File};
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::net::{IpAddr, SocketAddrV4};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use blixard_core::VmId;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::bridge::Port;
use crate::folder::Folder;

/// Name of the socket for drivers and guards, in the router's folder.
pub const GUESTS_SOCKET: &str = "guests.sock";
/// Name of the socket for the proxy of domains, in the router's folder.
pub const PROXY_SOCKET: &str = "proxy.sock";
/// Descriptor with which a guard holds the router's network namespace open.
pub(crate) const NAMESPACE_FD: i32 = 199;
/// Maximum length of a message: several times the size of the configuration for a full private network.
const MESSAGE_BYTES_MAX: usize = 64 << 20;
const DESCRIPTORS_MAX: usize = 2;
/// Time limit for each read and write. A router answers in milliseconds, after the requests of other guests.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Request about one guest. Its answer is a `Result<(), String>`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GuestRequest {
    /// Creates the tap of a VM. The answer carries the descriptors of the tap and of the router's network namespace.
    Tap(VmId),
    /// Begins a connection to a TCP port of the guest. The answer carries the socket.
    Connect(VmId, u16),
}

/// Request of the proxy for a connection to a backend. Its answer is a `Result<(), String>`, and carries a non-blocking
/// TCP socket that is still connecting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendRequest {
    /// Address and port of the guest.
    pub backend: SocketAddrV4,
    /// Address that the guest sees as the source. Only connections with TLS passthrough have one.
    pub client: Option<IpAddr>,
}

/// Connects to a socket in a router's folder.
pub fn connect(folder: &Path, socket: &str) -> io::Result<UnixStream> {
    let stream = Folder::new(folder.to_owned()).connect(socket)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

/// Sends one message.
pub fn send(
    mut stream: &UnixStream,
    message: &impl Serialize,
    descriptors: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let json = serde_json::to_vec(message)?;
    let length = u32::try_from(json.len())
        .map_err(io::Error::other)?
        .to_be_bytes();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !descriptors.is_empty() && !control.push(SendAncillaryMessage::ScmRights(descriptors)) {
        return Err(io::Error::other("too many descriptors"));
    }

    let parts = [IoSlice::new(&length)];
    let sent = rustix::io::retry_on_intr(|| {
        rustix::net::sendmsg(stream, &parts, &mut control, SendFlags::NOSIGNAL)
    })?;
    stream.write_all(&length[sent..])?;
    stream.write_all(&json)
}

/// Receives one message.
pub fn receive<T: DeserializeOwned>(mut stream: &UnixStream) -> io::Result<(T, Vec<OwnedFd>)> {
    let mut length = [0; 4];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received = rustix::io::retry_on_intr(|| {
        rustix::net::recvmsg(
            stream,
            &mut [IoSliceMut::new(&mut length)],
            &mut control,
            RecvFlags::CMSG_CLOEXEC,
        )
    })?;
    let mut descriptors = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(rights) = message {
            descriptors.extend(rights);
        }
    }

    stream.read_exact(&mut length[received.bytes..])?;
    let length = u32::from_be_bytes(length) as usize;
    if length > MESSAGE_BYTES_MAX {
        return Err(io::Error::other(format!(
            "a message of {length} bytes is too long"
        )));
    }
    let mut json = vec![0; length];
    stream.read_exact(&mut json)?;
    Ok((serde_json::from_slice(&json)?, descriptors))
}

/// Sends a request to the router in a folder, and returns the descriptors of its answer.
pub(crate) fn request<const N: usize>(
    folder: &Path,
    request: &GuestRequest,
) -> io::Result<[OwnedFd; N]> {
    let stream = connect(folder, GUESTS_SOCKET)?;
    send(&stream, request, &[])?;
    let (answer, descriptors): (Result<(), String>, _) = receive(&stream)?;
    answer.map_err(io::Error::other)?;
    descriptors
        .try_into()
        .map_err(|_| io::Error::other("the answer lacks a descriptor: too many files are open"))
}

/// Opens the network namespace that the guard of a running VM in this folder holds, if there is one. A new router joins it.
pub fn held_namespace(vms: &Path) -> io::Result<Option<OwnedFd>> {
    let open = |entry: DirEntry| {
        let folder = Folder::new(entry.path());
        folder.plan().ok()??.router?;
        let guard = folder.guard().ok()??.guard;
        let namespace = File::open(format!("/proc/{}/fd/{NAMESPACE_FD}", guard.pid)).ok()?;
        // The process id may have been reused before the file was opened.
        guard.is_alive().then(|| namespace.into())
    };
    let arriving = fs::read_dir(crate::Place::Replicas.folder(vms))
        .into_iter()
        .flatten();
    Ok(fs::read_dir(vms)?.chain(arriving).flatten().find_map(open))
}

/// Returns true if the last run of a VM in this folder was started without a router.
pub fn lacks_tap(vms: &Path, vm: VmId) -> bool {
    Folder::new(vms.join(vm.to_string()))
        .plan()
        .is_ok_and(|plan| plan.is_some_and(|plan| plan.router.is_none()))
}

/// Returns the taps that the last run of a VM in this folder has on bridges.
pub fn bridge_ports(vms: &Path, vm: VmId) -> io::Result<Vec<Port>> {
    let plan = Folder::new(vms.join(vm.to_string()))
        .plan()
        .map_err(io::Error::other)?;
    Ok(plan.map(|plan| plan.bridge_ports).unwrap_or_default())
}
