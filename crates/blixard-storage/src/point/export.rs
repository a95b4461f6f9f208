//! Streams the disk of a VM, or of one of its snapshots, to a client.

use std::io;
use std::time::{Duration, Instant};

use blixard_core::{PointId, VmId};
use blixard_hypervisor::Piece;
use blixard_repository::{Progress, stream};
use blixard_runtime::tasks;
use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::PointWorker;
use super::turn::Needs;
use crate::failure::driver_error;

/// Frames that wait for a slow client.
const FRAMES_WAITING_MAX: usize = 4;
/// Time for which a client may read nothing. While the export lasts, each write of the guest takes more scratch space.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval at which an export that waits for its client checks whether it has to end.
const CHECK_EVERY: Duration = Duration::from_millis(100);

type Frames = mpsc::Sender<io::Result<Bytes>>;

impl PointWorker {
    /// Returns the frames of a VM's own disk, or of the volume with this serial number. The last one says whether the
    /// export has succeeded.
    pub fn export(
        &self,
        vm: VmId,
        snapshot: Option<PointId>,
        volume: Option<String>,
    ) -> mpsc::Receiver<io::Result<Bytes>> {
        let worker = self.clone();
        let (frames, received) = mpsc::channel(FRAMES_WAITING_MAX);
        tasks::spawn(async move {
            let result = tokio::select! {
                result = worker.send_pieces(vm, snapshot, volume, frames.clone()) => result,
                () = frames.closed() => return,
            };
            // A client that does not get this frame reports the missing end.
            let _ = frames
                .send_timeout(Ok(stream::encode_end(&result).into()), CLIENT_TIMEOUT)
                .await;
        });
        received
    }

    async fn send_pieces(
        &self,
        vm: VmId,
        snapshot: Option<PointId>,
        volume: Option<String>,
        frames: Frames,
    ) -> io::Result<()> {
        let context = self.context.clone();
        let runtime = Handle::current();
        if let Some(point) = snapshot {
            let turn = self
                .turn(Vec::new(), Needs::EXPORT, CancellationToken::new())
                .await;
            return tasks::blocking(move || {
                // The closure owns the whole turn, so that it lasts until the export ends.
                let turn = turn;
                let store = context.snapshots_of(vm)?;
                let mut pieces = store.pieces(
                    &store.manifest(point)?,
                    &|serial| serial == volume.as_deref(),
                    &turn.progress,
                )?;
                pieces.try_for_each(|piece| send(&runtime, &frames, &piece?, &turn.progress))
            })
            .await?;
        }

        let mut launch = context
            .agent
            .describe_disks(vm)
            .await
            .map_err(|delay| io::Error::other(format!("{delay}: try again later")))?;
        // The point gets only the disk that the client has asked for.
        launch
            .volumes
            .retain(|own| Some(&own.serial) == volume.as_ref());
        if volume.is_some() {
            launch.disks.clear();
        }

        let turn = self
            .turn(vec![vm], Needs::EXPORT, CancellationToken::new())
            .await;
        let read = tasks::blocking(move || {
            let turn = turn;
            context.driver.read_point(&launch, None, &mut |piece| {
                send(&runtime, &frames, &piece, &turn.progress)
            })
        });
        read.await?.map(drop).map_err(driver_error)
    }
}

/// Sends a piece to the client, unless the export has to end or the client reads nothing. It blocks.
fn send(runtime: &Handle, frames: &Frames, piece: &Piece, progress: &Progress) -> io::Result<()> {
    let deadline = Instant::now() + CLIENT_TIMEOUT;
    while Instant::now() < deadline {
        progress.advance(0)?;
        let reserved =
            runtime.block_on(async { tokio::time::timeout(CHECK_EVERY, frames.reserve()).await });
        if let Ok(slot) = reserved {
            let slot = slot.map_err(io::Error::other)?;
            slot.send(Ok(stream::encode(piece)?.into()));
            return Ok(());
        }
    }
    Err(io::Error::other(format!(
        "the client has read nothing for {} s",
        CLIENT_TIMEOUT.as_secs()
    )))
}
