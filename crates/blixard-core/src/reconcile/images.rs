//! Reconciliation of the images on a host.

use std::collections::BTreeSet;

use super::vms::Needs;
use super::{AgentStep, LocalImage, LocalView, Need, Plan};
use crate::{Change, ImageId, NodeId, State, UnixMs};

/// Time until the next look at an image that could not be fetched, in milliseconds, to see if data arrives again.
const FAILURE_LOOK_MS: u64 = 1000;

/// Plans the steps for every image that is here or should be.
pub(super) fn reconcile(
    me: NodeId,
    state: &State,
    local: &LocalView,
    needs: &Needs,
    now: UnixMs,
    plan: &mut Plan,
) {
    // No image is dropped while the host has a VM that the state does not know. The disk of that VM may be based on an
    // image that the catalog no longer contains.
    let has_strays = local.vms.keys().any(|id| !state.vms.contains_key(id));
    let ids: BTreeSet<ImageId> = local
        .images
        .keys()
        .chain(state.images.keys())
        .copied()
        .collect();
    for id in ids {
        let here = local.images.get(&id);
        let Some(image) = state.images.get(&id) else {
            if !has_strays && here != Some(&LocalImage::Importing) {
                plan.push(AgentStep::DropImage { image: id });
            }
            continue;
        };
        let present = here == Some(&LocalImage::Complete);
        // While the image is being imported or given up here, the command for that reports the change.
        let is_reported = matches!(here, Some(LocalImage::Importing | LocalImage::Evicting));
        if !is_reported && present != image.holders.contains(&me) {
            plan.push(AgentStep::Propose(Change::ReportCopy {
                image: id,
                node: me,
                present,
            }));
        }
        if let Some(record) = local
            .boots
            .get(&id)
            .filter(|record| state.wants_boot(id, record))
        {
            plan.push(AgentStep::Propose(Change::RecordBoot {
                image: id,
                node: me,
                record: record.clone(),
            }));
        }
        let copy = image.wanted.contains(&me).then_some(Need::Copy);
        let Some(need) = needs.get(&id).copied().max(copy) else {
            let is_assigned = state
                .prefetches_of(id)
                .any(|(node, prefetch)| node == me && !prefetch.is_refused);
            match here {
                None if is_assigned => plan.push(AgentStep::Prefetch { image: id }),
                Some(LocalImage::Prefetching) if !is_assigned => {
                    plan.push(AgentStep::CancelPrefetch { image: id })
                }
                Some(LocalImage::Fetching { need: Some(_), .. }) => {
                    plan.push(AgentStep::CancelFetch { image: id })
                }
                _ => {}
            }
            continue;
        };
        match here {
            None | Some(LocalImage::Prefetching) => {
                plan.push(AgentStep::FetchImage { image: id, need })
            }
            Some(LocalImage::Fetching {
                need: known,
                failure,
            }) => {
                if *known != Some(need) {
                    plan.push(AgentStep::FetchImage { image: id, need });
                }
                if failure.is_some() {
                    plan.look_again(now.plus_ms(FAILURE_LOOK_MS));
                }
            }
            Some(LocalImage::Complete | LocalImage::Importing | LocalImage::Evicting) => {}
        }
    }
}
