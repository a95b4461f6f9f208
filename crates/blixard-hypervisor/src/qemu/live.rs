//! Acts on a running vm through QEMU's second monitor: tunnels, published ports, the size of the disk.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use super::argv::forward_rule;
use super::launch::cannot_publish;
use super::nodes::DiskNode;
use super::point::bitmaps;
use super::{QemuDriver, guest_agent, mirror};
use crate::driver::GuestError;
use crate::folder::Folder;
use crate::guard;
use crate::guest::{GuestFacts, TunnelEnd};
use crate::launch::Launch;
use crate::observed::VmState;
use crate::permit::LeaseTerms;
use crate::qmp::Session;
use crate::qmp::commands::{AddClient, BlockResize, Getfd, QueryStatus, QueryVncServers};
use crate::router::{self, GuestRequest};
use crate::sessions::{MONITOR_TIMEOUT, agent, monitor};
use crate::spec::{PortForward, Protocol};

/// Attempts to find a free address for a tunnel. The loopback address is random, so an attempt fails only if a program
/// listens on that port at all addresses.
const TUNNEL_TRIES: usize = 8;

/// Returns true if the guard has the third monitor, through which it enforces a lease. Guards of earlier releases lack
/// it.
fn has_pause_monitor(folder: &Folder) -> io::Result<bool> {
    Ok(folder
        .plan()
        .map_err(io::Error::other)?
        .is_some_and(|plan| plan.has_pause_monitor))
}

fn router_of(folder: &Folder) -> io::Result<Option<PathBuf>> {
    Ok(folder
        .plan()
        .map_err(io::Error::other)?
        .and_then(|plan| plan.router))
}

impl QemuDriver {
    pub(super) fn running(&self, vm: &str) -> Result<Folder, GuestError> {
        let is_running = self
            .observe(vm)
            .is_some_and(|seen| matches!(seen.vm.state, VmState::Running(_)));
        match self.folder(vm) {
            Some(folder) if is_running => Ok(folder),
            _ => Err(GuestError::NotRunning),
        }
    }

    /// Runs work on a running guest, with the lock of its VM.
    pub(super) fn with_guest<T>(
        &self,
        vm: &str,
        work: impl FnOnce(&Folder) -> Result<T, GuestError>,
    ) -> Result<T, GuestError> {
        let vm_lock = self.root.vm_lock(vm);
        let _locked = vm_lock.lock();
        work(&self.running(vm)?)
    }

    pub(super) fn enforce_running(
        &self,
        vm: &str,
        epoch: u64,
        terms: &LeaseTerms,
    ) -> Result<(), GuestError> {
        let folder = self.running(vm)?;
        if !has_pause_monitor(&folder)? {
            return Err(GuestError::NeedsRestart(
                "an earlier release has started the guest",
            ));
        }
        Ok(guard::request_enforce(&folder, epoch, terms.clone())?)
    }

    pub(super) fn release_running(&self, vm: &str, number: u64) -> Result<(), GuestError> {
        let folder = self.running(vm)?;
        if has_pause_monitor(&folder)? {
            Ok(guard::request_release(&folder, number)?)
        } else {
            Ok(())
        }
    }

    pub(super) fn open_tunnel(&self, vm: &str, end: TunnelEnd) -> Result<OwnedFd, GuestError> {
        let folder = self.running(vm)?;
        if let (TunnelEnd::Port(port), Some(router)) = (end, router_of(&folder)?) {
            let request = GuestRequest::Connect(vm.parse().map_err(io::Error::other)?, port);
            let [socket] = router::request(&router, &request)?;
            return Ok(socket);
        }

        let mut monitor = monitor(&folder)?;
        match end {
            TunnelEnd::Port(port) => Ok(connect_to_port(&mut monitor, port)?.into()),
            TunnelEnd::Screen => {
                let (ours, theirs) = UnixStream::pair()?;
                if !monitor
                    .execute(&QueryVncServers {})
                    .is_ok_and(|servers| !servers.is_empty())
                {
                    return Err(GuestError::NeedsRestart(
                        "the vm was started without a screen",
                    ));
                }
                monitor.execute_with_fd(&Getfd { fdname: "viewer" }, theirs.as_fd())?;
                monitor.execute(&AddClient {
                    protocol: "vnc",
                    fdname: "viewer",
                })?;
                Ok(ours.into())
            }
        }
    }

    pub(super) fn ask_guest(&self, vm: &str) -> Result<Option<GuestFacts>, GuestError> {
        let folder = self.running(vm)?;
        let Some(mut agent) = agent(&folder)? else {
            return Ok(None);
        };
        let launch = recorded_launch(&folder)?;
        Ok(Some(GuestFacts {
            vcpus: launch.vcpus,
            memory_mib: launch.memory_mib,
            ..guest_agent::facts(&mut agent, launch.is_container())?
        }))
    }

    /// Changes the first disk and card step by step. The recorded launch follows each step, so that a repeated call skips it.
    pub(super) fn adjust_running(
        &self,
        vm: &str,
        publish: &[PortForward],
        disk_bytes: Option<u64>,
    ) -> Result<(), GuestError> {
        let vm_lock = self.root.vm_lock(vm);
        let _locked = vm_lock.lock();
        let folder = self.running(vm)?;
        let mut launch = recorded_launch(&folder)?;

        // For a guest on the router's network, the router listens on the published ports, so QEMU publishes no port.
        let publish = if router_of(&folder)?.is_some() {
            &[]
        } else {
            publish
        };
        let published = &launch.network_cards[0].publish;
        let removed = ports_missing_from(publish, published);
        let added = ports_missing_from(published, publish);
        let present_bytes = launch.disks.first().and_then(|disk| disk.bytes);
        let larger = if disk_bytes > present_bytes {
            disk_bytes
        } else {
            None
        };
        if removed.is_empty() && added.is_empty() && larger.is_none() {
            return Ok(());
        }

        if larger.is_some() {
            mirror::end_jobs(&folder)?;
        }
        let mut monitor = monitor(&folder)?;
        for port in removed {
            unpublish(&mut monitor, &port)?;
            launch.network_cards[0]
                .publish
                .retain(|known| *known != port);
            folder.write_launch(&launch)?;
        }
        if let Some(bytes) = larger {
            let disk = launch.disks.first_mut().ok_or(GuestError::NeedsRestart(
                "the vm was started without a disk",
            ))?;
            let found = DiskNode::first(vm, None).query(&mut monitor)?;
            let (node, _) =
                found.ok_or_else(|| io::Error::other("QEMU does not have the VM's disk"))?;
            resize(&mut monitor, node, bytes)?;
            disk.bytes = Some(bytes);
            folder.write_launch(&launch)?;
        }
        for port in added {
            // An interrupted call may have published the port without recording it.
            unpublish(&mut monitor, &port)?;
            if !try_publish(&mut monitor, &port)? {
                return Err(io::Error::other(cannot_publish(&port.to_string())).into());
            }
            launch.network_cards[0].publish.push(port);
            folder.write_launch(&launch)?;
        }
        Ok(())
    }
}

/// Returns those of `ports` that `list` lacks.
fn ports_missing_from(list: &[PortForward], ports: &[PortForward]) -> Vec<PortForward> {
    ports
        .iter()
        .filter(|port| !list.contains(port))
        .copied()
        .collect()
}

/// Grows a disk of which no point is being read.
pub(super) fn resize(monitor: &mut Session, node_name: String, size: u64) -> io::Result<()> {
    // This removes only the inconsistent bitmaps, which would prevent the growth.
    bitmaps::remove(monitor, |_| false)?;
    // A filter above the disk would keep the old size.
    let node_name = super::write_log::top_node(monitor, node_name)?;
    monitor.execute(&BlockResize { node_name, size }).map(drop)
}

pub(super) fn recorded_launch(folder: &Folder) -> Result<Launch, GuestError> {
    folder
        .launch()
        .map_err(io::Error::other)?
        .ok_or(GuestError::NotRunning)
}

/// Returns false if QEMU cannot listen on the port.
fn try_publish(monitor: &mut Session, port: &PortForward) -> io::Result<bool> {
    Ok(monitor
        .execute_text(&format!("hostfwd_add {}", forward_rule(port)))?
        .is_empty())
}

/// Closes the listening socket of a port, if there is one. Its connections stay open.
fn unpublish(monitor: &mut Session, port: &PortForward) -> io::Result<()> {
    let rule = format!(
        "{}:{}:{}",
        port.protocol.name(),
        port.host_addr,
        port.host_port
    );
    monitor
        .execute_text(&format!("hostfwd_remove {rule}"))
        .map(drop)
}

/// Connects to a port of the guest. QEMU's user network can only be entered through a port of the host, so this
/// publishes one on a random loopback address for the time of one handshake.
fn connect_to_port(monitor: &mut Session, guest_port: u16) -> io::Result<TcpStream> {
    for _ in 0..TUNNEL_TRIES {
        let [a, b, c, high, low, ..] = random().to_le_bytes();
        let host_addr = Ipv4Addr::new(127, a.max(1), b, c.clamp(1, 254)).into();
        let host_port = u16::from_be_bytes([high, low]).max(1024);
        let port = PortForward {
            host_addr,
            host_port,
            guest_port,
            protocol: Protocol::Tcp,
        };
        if !try_publish(monitor, &port)? {
            continue;
        }
        let stream =
            TcpStream::connect_timeout(&SocketAddr::new(host_addr, host_port), MONITOR_TIMEOUT);
        // QEMU must accept the connection before it closes the listening socket. Each answer takes a turn of its main
        // loop, and the second of these turns has certainly begun after the handshake.
        for _ in 0..2 {
            monitor.execute(&QueryStatus {})?;
        }
        unpublish(monitor, &port)?;
        let stream = stream?;
        stream.set_nodelay(true)?;
        return Ok(stream);
    }
    Err(io::Error::other("QEMU cannot listen on a loopback address"))
}

fn random() -> u64 {
    RandomState::new().hash_one(())
}
