//! Image caches of the nodes: their size, evictions, pins and the verification of copies.

use std::time::Duration;

use anyhow::bail;
use blixard_api::{CachedView, Client, NodeCacheView, VerificationView, VerifiedState};
use blixard_core::{ImageName, NodeId};

use crate::failure::{Exit, Failure};
use crate::support::hosts;
use crate::support::output::{self, Output, Table};
use crate::support::progress::StatusLine;

/// Interval at which the progress of verifications is requested.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Advice when no node has an intact copy.
const IMPORT_AGAIN: &str =
    "import the same file again under the same name: the damaged copy is then replaced";

/// Prints the caches of all nodes, or of one.
pub(super) async fn show(
    client: &Client,
    node: Option<NodeId>,
    output: Output,
) -> anyhow::Result<()> {
    let mut views = client.caches().await?;
    if let Some(node) = node {
        views.retain(|view| view.node == node);
        if views.is_empty() {
            bail!(Failure::new(
                Exit::NotFound,
                format!("there is no {} in the cluster", hosts::mention(node))
            ));
        }
    }
    output.show(&views, |views| caches(views), |views| image_names(views))
}

fn image_names(views: &[NodeCacheView]) -> Vec<ImageName> {
    views
        .iter()
        .flat_map(|view| &view.images)
        .map(|cached| cached.image.clone())
        .collect()
}

/// Returns why an image stays, or when it is evicted.
pub(super) fn why(cached: &CachedView) -> String {
    match (&cached.stays, cached.goes) {
        (Some(reason), _) => format!("stays: {}", output::sentence(reason)),
        (None, Some(place)) => format!("goes as number {place} when room is needed"),
        (None, None) => String::new(),
    }
}

fn caches(views: &[NodeCacheView]) -> String {
    let mut table = Table::new(&["HOST", "IMAGE", "SIZE", "LAST USED", "WHY"]);
    for view in views {
        let note = match (&view.silent, view.max_bytes) {
            (Some(reason), _) => output::sentence(reason),
            (None, Some(limit)) => format!("limit {}", output::bytes(limit)),
            (None, None) => "no limit".to_owned(),
        };
        let used = if view.silent.is_some() {
            String::new()
        } else {
            output::bytes(view.used_bytes)
        };
        table.row([&hosts::name(view.node), &"all", &used, &"", &note]);
        for cached in &view.images {
            let size = output::bytes(cached.bytes);
            let used = format!("{} ago", output::age(cached.used_at));
            table.row([
                &hosts::name(view.node),
                &cached.image,
                &size,
                &used,
                &why(cached),
            ]);
        }
    }
    table.render()
}

/// Makes a node delete content that no image uses.
pub(super) async fn collect(
    client: &Client,
    node: Option<NodeId>,
    output: Output,
) -> anyhow::Result<()> {
    let collected = client.collect(node).await?;
    let node = collected.node;
    let freed = output::bytes(collected.freed_bytes);
    let used = output::bytes(collected.used_bytes);
    let text = format!(
        "{} freed {freed}; its images use {used}\n",
        hosts::mention(node)
    );
    output.show(&collected, |_| text, |_| vec![node])
}

/// Pins or unpins an image on a node.
pub(super) async fn pin(
    client: &Client,
    name: &ImageName,
    node: Option<NodeId>,
    is_pinned: bool,
    output: Output,
) -> anyhow::Result<()> {
    let node = client.pin(name, node, is_pinned).await?;
    let answer = serde_json::json!({ "image": name, "node": node, "pinned": is_pinned });
    let text = match is_pinned {
        true => {
            format!(
                "image {name} is pinned on {}, which fetches it if it has no copy\n",
                hosts::mention(node)
            )
        }
        false => format!(
            "image {name} is unpinned on {}, which may evict it\n",
            hosts::mention(node)
        ),
    };
    output.show(&answer, |_| text, |_| vec![name.clone()])
}

/// Verifies the copies of an image on all nodes or on one, and waits for the results.
pub(super) async fn verify(
    client: &Client,
    name: &ImageName,
    node: Option<NodeId>,
    output: Output,
) -> anyhow::Result<()> {
    let holders = match node {
        Some(node) => vec![node],
        None => client.image(name).await?.holders,
    };
    if holders.is_empty() {
        // A node with a damaged copy no longer counts as a holder.
        let text = format!("no host has a complete copy of image {name}");
        bail!(Failure::new(Exit::Damaged, text).next_step(IMPORT_AGAIN));
    }

    let mut views = Vec::new();
    for holder in &holders {
        views.push(client.verify(name, Some(*holder)).await?);
    }

    let line = StatusLine::start();
    while views
        .iter()
        .any(|view| view.state == VerifiedState::Running)
    {
        let done = views.iter().map(|view| view.bytes_done).sum();
        let total = views.iter().map(|view| view.bytes_total).sum();
        line.set(&format!(
            "verified {} of {}",
            output::bytes(done),
            output::bytes(total)
        ));
        tokio::time::sleep(POLL_INTERVAL).await;
        for view in views
            .iter_mut()
            .filter(|view| view.state == VerifiedState::Running)
        {
            *view = client.verification(name, Some(view.node)).await?;
        }
    }
    drop(line);

    output.show(
        &views,
        |views| verdicts(views),
        |views| views.iter().map(|view| view.node).collect(),
    )?;
    ensure_intact(name, &views)
}

fn verdict(view: &VerificationView) -> (&'static str, String) {
    match view.state {
        VerifiedState::Running => ("running", String::new()),
        VerifiedState::Sound => ("sound", String::new()),
        VerifiedState::Failed => ("failed", view.failure.clone().unwrap_or_default()),
        VerifiedState::Damaged if view.refetched => (
            "damaged",
            "it is fetched again from another host".to_owned(),
        ),
        VerifiedState::Damaged => ("damaged", "no other host has it".to_owned()),
    }
}

fn verdicts(views: &[VerificationView]) -> String {
    let mut table = Table::new(&["HOST", "COPY", "READ", "WHY"]);
    for view in views {
        let (word, why) = verdict(view);
        table.row([
            &hosts::name(view.node),
            &word,
            &output::bytes(view.bytes_done),
            &why,
        ]);
    }
    table.render()
}

/// Fails when a damaged copy has no replacement on another node, or when a copy could not be read.
fn ensure_intact(name: &ImageName, views: &[VerificationView]) -> anyhow::Result<()> {
    let lost = views
        .iter()
        .filter(|view| view.state == VerifiedState::Damaged && !view.refetched);
    let lost: Vec<NodeId> = lost.map(|view| view.node).collect();
    if !lost.is_empty() {
        let text = format!(
            "the copy of image {name} on {} is damaged, and no other host has it",
            hosts::mention_all(lost)
        );
        bail!(Failure::new(Exit::Damaged, text).next_step(IMPORT_AGAIN));
    }
    if let Some(failed) = views
        .iter()
        .find(|view| view.state == VerifiedState::Failed)
    {
        let why = failed.failure.as_deref().unwrap_or_default();
        bail!(Failure::new(
            Exit::Failure,
            format!(
                "{} could not read image {name}: {why}",
                hosts::mention(failed.node)
            )
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use blixard_core::{BlobHash, ImageId, UnixMs};

    use super::*;
    use crate::failure::exit_of;

    #[test]
    fn a_damaged_copy_fails_only_if_no_other_node_has_the_image() {
        let sound = VerificationView {
            image: "big".parse().expect("a name"),
            node: NodeId(1),
            state: VerifiedState::Sound,
            bytes_done: 1 << 20,
            bytes_total: 1 << 20,
            damaged: vec![],
            refetched: false,
            failure: None,
        };
        let name = sound.image.clone();
        let damaged = VerificationView {
            state: VerifiedState::Damaged,
            damaged: vec![BlobHash([1; 32])],
            ..sound.clone()
        };
        let replaced = VerificationView {
            refetched: true,
            node: NodeId(2),
            ..damaged.clone()
        };
        assert!(ensure_intact(&name, &[sound.clone(), replaced.clone()]).is_ok());
        let lost = ensure_intact(&name, std::slice::from_ref(&damaged)).expect_err("it is lost");
        assert_eq!(exit_of(&lost), Exit::Damaged);
        assert!(lost.to_string().contains("no other host has it"), "{lost}");
        let unread = VerificationView {
            state: VerifiedState::Failed,
            failure: Some("the disk".into()),
            ..sound.clone()
        };
        assert_eq!(
            exit_of(&ensure_intact(&name, &[unread]).expect_err("it was not read")),
            Exit::Failure
        );
        let text = verdicts(&[sound, replaced]);
        let rows: Vec<String> = text
            .lines()
            .map(|row| row.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect();
        assert_eq!(
            rows[1..],
            [
                "1 sound 1 MiB -",
                "2 damaged 1 MiB it is fetched again from another host"
            ]
        );
    }

    #[test]
    fn each_image_shows_why_it_stays_or_when_it_is_evicted() {
        let goes = CachedView {
            image: "old".parse().expect("a name"),
            image_id: ImageId([1; 32]),
            bytes: 3 << 20,
            used_at: UnixMs(0),
            pinned: false,
            goes: Some(1),
            stays: None,
        };
        let stays = CachedView {
            pinned: true,
            goes: None,
            stays: Some("pinned".into()),
            ..goes.clone()
        };
        assert_eq!(why(&goes), "goes as number 1 when room is needed");
        assert_eq!(why(&stays), "stays: pinned");
        let view = |node, silent: Option<&str>, images| NodeCacheView {
            node: NodeId(node),
            silent: silent.map(str::to_owned),
            used_bytes: 6 << 20,
            max_bytes: Some(8 << 20),
            images,
        };
        let text = caches(&[
            view(1, None, vec![goes, stays]),
            view(2, Some("it is down"), vec![]),
        ]);
        let rows: Vec<String> = text
            .lines()
            .map(|row| row.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect();
        assert_eq!(rows[1], "1 all 6 MiB - limit 8 MiB");
        assert!(
            rows[3].ends_with("stays: pinned") && rows[4] == "2 all - - it is down",
            "{text}"
        );
    }
}
