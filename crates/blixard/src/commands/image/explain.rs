//! Explains the copies of an image: where they are, where new ones go, and why. Combines the state of the cluster, its
//! caches and its transfer queues.

use blixard_api::{Client, ImageView, NodeCacheView, NodeTransfersView, QueuedState, QueuedView};
use blixard_core::{ImageName, NodeId};
use serde::Serialize;

use crate::support::hosts;
use crate::support::output::{self, Output, Table};

/// Copy of an image, complete or in transfer.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Copy {
    node: NodeId,
    /// `held`, or the state of the transfer.
    state: &'static str,
    bytes_done: u64,
    bytes_total: u64,
    why: String,
}

/// Prints the copies of an image.
pub(super) async fn show(client: &Client, name: &ImageName, output: Output) -> anyhow::Result<()> {
    let image = client.image(name).await?;
    let caches = client.caches().await?;
    let queues = client.transfers().await?;
    let copies_wanted = client.cluster_without_digest(false).await?.settings.copies;
    let copies = copies(&image, &caches, &queues, copies_wanted);
    output.show(
        &copies,
        |copies| text(copies),
        |copies| copies.iter().map(|copy| copy.node).collect(),
    )
}

fn copies(
    image: &ImageView,
    caches: &[NodeCacheView],
    queues: &[NodeTransfersView],
    wanted: u8,
) -> Vec<Copy> {
    let mut copies: Vec<Copy> = image
        .holders
        .iter()
        .map(|node| held_copy(image, *node, caches))
        .collect();
    for view in queues {
        // An image that has just arrived stays in the queue for a moment.
        if image.holders.contains(&view.node) {
            continue;
        }
        let queued = view
            .transfers
            .iter()
            .find(|queued| queued.image_id == image.id);
        let wait_reason = view
            .silent
            .as_deref()
            .unwrap_or("the host has not begun yet");

        if let Some(queued) = queued {
            copies.push(queued_copy(image, view.node, queued, wanted));
        } else if let Some(ahead) = image
            .prefetches
            .iter()
            .find(|ahead| ahead.node == view.node)
        {
            let (state, more) = if ahead.refused {
                ("refused", "there is no room for it")
            } else {
                ("ahead", wait_reason)
            };
            let why = format!("{}; {more}", purpose(image, view.node, "prefetch", wanted));
            copies.push(Copy {
                node: view.node,
                state,
                bytes_done: 0,
                bytes_total: image.bytes,
                why,
            });
        } else if image.wanted.contains(&view.node) {
            let purpose = purpose(image, view.node, "copy", wanted);
            let why = format!("{purpose}; {wait_reason}");
            copies.push(Copy {
                node: view.node,
                state: "wanted",
                bytes_done: 0,
                bytes_total: image.bytes,
                why,
            });
        }
    }
    copies.sort_by_key(|copy| copy.node);
    copies
}

fn held_copy(image: &ImageView, node: NodeId, caches: &[NodeCacheView]) -> Copy {
    let why = if image.unreachable.contains(&node) {
        "the host does not answer: no other host can fetch it from there".to_owned()
    } else {
        why_cached(image, node, caches).unwrap_or_default()
    };
    Copy {
        node,
        state: "held",
        bytes_done: image.bytes,
        bytes_total: image.bytes,
        why,
    }
}

/// Returns why a node keeps an image, or why the node's cache is unknown.
fn why_cached(image: &ImageView, node: NodeId, caches: &[NodeCacheView]) -> Option<String> {
    let cache = caches.iter().find(|cache| cache.node == node)?;
    if let Some(reason) = &cache.silent {
        return Some(output::sentence(reason));
    }
    let cached = cache
        .images
        .iter()
        .find(|cached| cached.image_id == image.id)?;
    Some(super::cache::why(cached))
}

fn purpose(image: &ImageView, node: NodeId, priority: &str, wanted: u8) -> String {
    match priority {
        "prefetch" => match image.prefetches.iter().find(|ahead| ahead.node == node) {
            Some(ahead) => format!("ahead of need: {}", ahead.reason),
            None => "ahead of need".to_owned(),
        },
        "guest" => "a guest there reads it".to_owned(),
        "vm" => "a VM there waits for it".to_owned(),
        "operator" => "requested there".to_owned(),
        _ => format!("{wanted} copies are to be kept"),
    }
}

fn queued_copy(image: &ImageView, node: NodeId, queued: &QueuedView, wanted: u8) -> Copy {
    let (state, more) = match queued.state {
        QueuedState::Queued => ("queued", "it waits for its turn".to_owned()),
        QueuedState::Running => (
            "running",
            format!(
                "from {}",
                hosts::mention_all(queued.holders.iter().copied())
            ),
        ),
        QueuedState::Paused => ("paused", "until it is resumed".to_owned()),
        QueuedState::Failed => ("failed", String::new()),
    };
    let more = queued.failed().unwrap_or(more);
    let why = format!("{}; {more}", purpose(image, node, &queued.priority, wanted));
    Copy {
        node,
        state,
        bytes_done: queued.bytes_done,
        bytes_total: queued.bytes_total,
        why,
    }
}

fn text(copies: &[Copy]) -> String {
    let mut table = Table::new(&["HOST", "COPY", "DONE", "OF", "WHY"]);
    for copy in copies {
        let done = output::bytes(copy.bytes_done);
        let total = output::bytes(copy.bytes_total);
        table.row([
            &hosts::name(copy.node),
            &copy.state,
            &done,
            &total,
            &output::sentence(&copy.why),
        ]);
    }
    if copies.is_empty() {
        "no host has it, and no host is fetching it\n".to_owned()
    } else {
        table.render()
    }
}

#[cfg(test)]
mod tests {
    use blixard_api::{CachedView, PrefetchView, TransferStatsView};
    use blixard_core::{BlobHash, DiskFormat, DiskPart, ImageKind, Manifest, Part, UnixMs};

    use super::*;

    #[test]
    fn each_copy_has_a_state_and_a_reason() {
        let ahead = |node, refused| PrefetchView {
            node: NodeId(node),
            reason: "often started at site fra".into(),
            refused,
        };
        let part = Part {
            hash: BlobHash([1; 32]),
            bytes: 4 << 20,
        };
        let manifest = Manifest::Disk(DiskPart {
            part,
            format: DiskFormat::Raw,
            virtual_bytes: 4 << 20,
            chunks: None,
        });
        let image = ImageView {
            boot_mode: Default::default(),
            architecture: "amd64".into(),
            is_container: false,
            id: manifest.id(),
            name: "big".parse().expect("a name"),
            kind: ImageKind::Disk,
            bytes: 4 << 20,
            manifest,
            holders: vec![NodeId(1), NodeId(2)],
            unreachable: vec![NodeId(2)],
            wanted: vec![NodeId(3), NodeId(5)],
            prefetches: vec![ahead(6, false), ahead(7, true), ahead(8, false)],
            projects: Vec::new(),
            used_by: vec![],
            added_at: UnixMs(0),
            boot: None,
        };
        let cached = CachedView {
            image: image.name.clone(),
            image_id: image.id,
            bytes: image.bytes,
            used_at: UnixMs(0),
            pinned: true,
            goes: None,
            stays: Some("pinned".into()),
        };
        let cache = NodeCacheView {
            node: NodeId(1),
            silent: None,
            used_bytes: 0,
            max_bytes: None,
            images: vec![cached],
        };
        let queued = QueuedView {
            image: image.name.clone(),
            image_id: image.id,
            priority: "vm".into(),
            state: QueuedState::Running,
            bytes_done: 1 << 20,
            bytes_total: 4 << 20,
            bytes_reused: 0,
            bytes_zero: 0,
            bytes_per_s: 0,
            eta_ms: None,
            sources: 1,
            holders: vec![NodeId(1)],
            failures: 0,
            failure: None,
            failure_class: None,
            retry_in_ms: None,
            deadline_in_ms: None,
        };
        let early = QueuedView {
            priority: "prefetch".into(),
            ..queued.clone()
        };
        let queue = |node, silent: Option<&str>, transfers| NodeTransfersView {
            node: NodeId(node),
            silent: silent.map(str::to_owned),
            transfers,
            stats: TransferStatsView::default(),
        };
        let queues = [
            queue(3, Some("it is down"), vec![]),
            queue(4, None, vec![queued]),
            queue(5, None, vec![]),
            queue(6, None, vec![early]),
            queue(7, None, vec![]),
            queue(8, None, vec![]),
        ];
        let found = copies(&image, &[cache], &queues, 2);
        let found: Vec<(u64, &str, &str)> = found
            .iter()
            .map(|copy| (copy.node.0, copy.state, copy.why.as_str()))
            .collect();
        assert_eq!(
            found,
            [
                (1, "held", "stays: pinned"),
                (
                    2,
                    "held",
                    "the host does not answer: no other host can fetch it from there"
                ),
                (3, "wanted", "2 copies are to be kept; it is down"),
                (4, "running", "a VM there waits for it; from node 1"),
                (
                    5,
                    "wanted",
                    "2 copies are to be kept; the host has not begun yet"
                ),
                (
                    6,
                    "running",
                    "ahead of need: often started at site fra; from node 1"
                ),
                (
                    7,
                    "refused",
                    "ahead of need: often started at site fra; there is no room for it"
                ),
                (
                    8,
                    "ahead",
                    "ahead of need: often started at site fra; the host has not begun yet"
                ),
            ]
        );
        assert!(text(&[]).contains("no host has it"));
    }
}
