//! Serves the snapshots and backups that the guests of this node have attached.
//!
//! QEMU reads each disk from a socket, and this node fetches the chunks that it asks for. Nothing is written to this
//! host's disk but the sockets, and the host never looks into a guest's file system.
//!
//! ```text
//! mod.rs      makes servers and guests equal to the state, and shows them
//! server.rs   the sockets of one point
//! cache.rs    fetches each chunk once for concurrent and repeated reads
//! source.rs   reads from a target, or from the node that has the snapshot
//! ```

mod cache;
mod server;
pub(crate) mod source;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use blixard_agent::nbd::{create_folder, remove_folder};
use blixard_api::{AttachmentState, AttachmentView};
use blixard_consensus::runner::Repeat;
use blixard_core::steps::{NodeStep, reason_of};
use blixard_core::{Attachment, GuestAttachments, GuestStart, VmId};
use blixard_hypervisor::ServedDisks;
use blixard_runtime::tasks;
use parking_lot::{Mutex, MutexGuard};
use tokio::task::JoinHandle;

use crate::context::Context;
use crate::failure::driver_error;
use server::PointServer;
use source::Source;

/// Interval at which a guest is compared with the state, even if the state has not changed.
const CHECK_EVERY: Duration = Duration::from_secs(60);
/// Time for which one attempt waits until a point is open. A source that hangs must not delay the other attachments.
const OPEN_WAIT: Duration = Duration::from_secs(1);

/// State of one attachment on this node.
struct Served {
    attachment: Attachment,
    /// Task that is still opening the point. It is kept here from one attempt to the next.
    opening: Option<JoinHandle<io::Result<Source>>>,
    server: Option<Arc<PointServer>>,
    /// Start of the guest into which the attachment's disks are plugged, or `None` while they are not plugged.
    plugged_into: Option<GuestStart>,
    /// Error of the last attempt to attach or detach it.
    failure: Option<String>,
}

/// The attachments of this node's guests. Clones share their state.
#[derive(Clone)]
pub struct Attachments {
    context: Arc<Context>,
    /// Folder with a folder of sockets for each VM.
    root: PathBuf,
    /// A VM is listed as long as its guest may have served disks.
    guests: Arc<Mutex<BTreeMap<VmId, Vec<Served>>>>,
}

impl Attachments {
    pub(crate) fn new(context: Arc<Context>, root: PathBuf) -> Self {
        Self {
            context,
            root,
            guests: Arc::default(),
        }
    }

    fn guests(&self) -> MutexGuard<'_, BTreeMap<VmId, Vec<Served>>> {
        self.guests.lock()
    }

    /// Lists the VMs for which an earlier process of this node has left a folder of sockets. Their attachments may have
    /// ended meanwhile, and their guests then still have disks to unplug.
    pub(crate) fn note_earlier(&self) {
        let Ok(folders) = std::fs::read_dir(&self.root) else {
            return;
        };
        for entry in folders.flatten() {
            if let Ok(vm) = entry.file_name().to_string_lossy().parse() {
                self.guests().entry(vm).or_default();
            }
        }
    }

    /// Returns the steps that have to go on after the state has stopped listing them.
    pub(crate) fn steps(&self) -> BTreeSet<NodeStep> {
        let guests = self.guests();
        guests.keys().copied().map(NodeStep::Attachments).collect()
    }

    /// Returns the attachments that the state gives to the guest of a VM on this node.
    fn wanted(&self, vm: VmId) -> Option<GuestAttachments> {
        self.context.raft.read(|state| {
            let placement = state.vms.get(&vm)?.placement?;
            if placement.node != self.context.me {
                return None;
            }
            state.attachments_of(vm).cloned()
        })
    }

    /// Describes the attachments of a VM, also those that its guest is about to lose.
    pub fn views(&self, vm: VmId) -> Vec<AttachmentView> {
        let wanted = self.wanted(vm);
        let start = wanted.as_ref().map(|wanted| wanted.start);
        let mut views = Vec::new();
        if let Some(wanted) = &wanted {
            views.extend(wanted.points.iter().map(|point| self.view_of(point)));
        }

        // `Storage::tasks` locks `guests` while it reads the state. Reading the state with `guests` locked could
        // deadlock, so the views of these attachments are built after the loop.
        let mut detaching = Vec::new();
        for served in self.guests().get(&vm).into_iter().flatten() {
            let Some(view) = views
                .iter_mut()
                .find(|view| view.id == served.attachment.id)
            else {
                detaching.push((served.attachment.clone(), served.failure.clone()));
                continue;
            };
            if served.plugged_into == start {
                view.state = AttachmentState::Attached;
            }
            view.failure.clone_from(&served.failure);
            if let Some(server) = &served.server {
                view.fetched_bytes = server.fetched_bytes();
                if view.failure.is_none() {
                    view.failure = server.failure();
                }
            }
        }
        for (attachment, failure) in detaching {
            let mut view = self.view_of(&attachment);
            view.state = AttachmentState::Detaching;
            view.failure = failure;
            views.push(view);
        }
        views
    }

    fn view_of(&self, attachment: &Attachment) -> AttachmentView {
        let raft = &self.context.raft;
        raft.read(|state| AttachmentView::new(state, attachment))
    }

    /// Gives the guest of a VM exactly the attachments of the state.
    ///
    /// # Errors
    /// The first failure. The other attachments are served in spite of it.
    pub async fn update(&self, vm: VmId) -> io::Result<Repeat> {
        self.guests().entry(vm).or_default();
        let Some(wanted) = self.wanted(vm) else {
            self.detach_others(vm, &[]).await?;
            self.forget(vm)?;
            return Ok(Repeat::Later);
        };

        // Servers start before any disk is detached. A guest that got its disks from an earlier process of this node
        // may be waiting for a read, and a detachment would wait for that read too.
        let mut results = Vec::new();
        let mut wait = CHECK_EVERY;
        for attachment in &wanted.points {
            let attached = match self.server_of(vm, attachment).await {
                Ok(Some(server)) => self.plug(vm, wanted.start, &server).await,
                Ok(None) => {
                    wait = Duration::ZERO;
                    continue;
                }
                Err(error) => Err(error),
            };
            self.edit(vm, attachment, |served| {
                served.failure = attached.as_ref().err().map(reason_of);
                if attached.is_ok() {
                    served.plugged_into = Some(wanted.start);
                }
            });
            results.push(attached);
        }
        results.push(self.detach_others(vm, &wanted.points).await);
        results.into_iter().collect::<io::Result<()>>()?;
        Ok(Repeat::After(wait))
    }

    /// Edits the state of an attachment, which it adds if necessary.
    fn edit<T>(&self, vm: VmId, attachment: &Attachment, edit: impl FnOnce(&mut Served) -> T) -> T {
        let mut guests = self.guests();
        let all = guests.entry(vm).or_default();
        let known = all
            .iter()
            .position(|served| served.attachment.id == attachment.id);
        let position = known.unwrap_or_else(|| {
            all.push(Served {
                attachment: attachment.clone(),
                opening: None,
                server: None,
                plugged_into: None,
                failure: None,
            });
            all.len() - 1
        });
        edit(&mut all[position])
    }

    fn folder_of(&self, vm: VmId) -> PathBuf {
        self.root.join(vm.to_string())
    }

    /// Returns the server of an attachment, or `None` while its point is being opened.
    async fn server_of(
        &self,
        vm: VmId,
        attachment: &Attachment,
    ) -> io::Result<Option<Arc<PointServer>>> {
        if let Some(server) = self.edit(vm, attachment, |served| served.server.clone()) {
            return Ok(Some(server));
        }

        // The point may take longer to open than one attempt waits. The next attempt then continues the wait.
        let begun = self.edit(vm, attachment, |served| served.opening.take());
        let mut opening = begun.unwrap_or_else(|| {
            tasks::spawn(source::open(self.context.clone(), vm, attachment.clone()))
        });
        let Ok(opened) = tokio::time::timeout(OPEN_WAIT, &mut opening).await else {
            self.edit(vm, attachment, |served| served.opening = Some(opening));
            return Ok(None);
        };
        let source = opened??;

        // Only the node's user can enter the root. QEMU reaches the folder of its VM through a file descriptor.
        let folder = self.folder_of(vm);
        create_folder(&self.root, 0o700)?;
        create_folder(&folder, 0o711)?;
        let server = Arc::new(PointServer::start(&folder, attachment, source)?);
        self.edit(vm, attachment, |served| {
            served.server = Some(server.clone())
        });
        Ok(Some(server))
    }

    async fn plug(&self, vm: VmId, start: GuestStart, server: &PointServer) -> io::Result<()> {
        let disks = ServedDisks {
            since_ms: start.since.0,
            folder: self.folder_of(vm),
            disks: server.disks.clone(),
        };
        self.context
            .blocking(move |context| {
                let plugged = context.driver.attach_served(&vm.to_string(), &disks);
                plugged.map_err(driver_error)
            })
            .await
    }

    /// Takes all other disks from the guest, and then stops their servers.
    async fn detach_others(&self, vm: VmId, kept: &[Attachment]) -> io::Result<()> {
        let disks = kept.iter().flat_map(Attachment::disks);
        let serials = Vec::from_iter(disks.map(|(serial, _)| serial));
        let unplugging = self.context.blocking(move |context| {
            let unplugged = context.driver.detach_served(&vm.to_string(), &serials);
            unplugged.map_err(driver_error)
        });
        let unplugged = unplugging.await;

        // After a failure the guest may still have the disks, so their servers stay.
        self.guests().entry(vm).or_default().retain_mut(|served| {
            if kept.iter().any(|kept| kept.id == served.attachment.id) {
                return true;
            }
            served.plugged_into = None;
            served.failure = unplugged.as_ref().err().map(reason_of);
            unplugged.is_err()
        });
        unplugged
    }

    /// Ends the step of a VM whose guest has no served disks.
    fn forget(&self, vm: VmId) -> io::Result<()> {
        remove_folder(&self.folder_of(vm))?;
        self.guests().remove(&vm);
        self.context.runner.wake();
        Ok(())
    }
}
