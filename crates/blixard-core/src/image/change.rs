//! The catalog of images, and the nodes that hold them.

use std::collections::BTreeSet;

use super::boot::{BootRecord, check};
use super::names::{make_way_for_shared, name_hidden_image};
use super::prefetch::{PREFETCHES_MAX, PREFETCHES_PER_NODE_MAX, prefetches_in_progress};
use super::record::{Image, ImageKind, Prefetch, PrefetchReason};
use super::refusal::ImageRefusal;
use crate::cluster::Architecture;
use crate::limits::{self, Checked, IMAGES_MAX, check_limit, listed};
use crate::vm::{BootMode, Firmware};
use crate::{Answer, Change, ImageId, NodeId, Outcome, Rejection, State, UnixMs};

impl State {
    /// Adds an image. The same content under the same name is one image: importing it again adds its holders.
    pub(crate) fn add_to_catalog(&mut self, image: &Image, at: UnixMs) -> Outcome {
        check_new_image(self, image)?;
        if let Some(known) = self.images.get_mut(&image.id) {
            if known.name != image.name {
                return Err(Rejection::ImageKnownAs(known.name.clone()));
            }
            for node in &image.holders {
                known.wanted.remove(node);
                known.holders.insert(*node);
            }
            image
                .holders
                .iter()
                .for_each(|node| self.forget_prefetch(image.id, *node));
            return Ok(Answer::Image(image.id));
        }
        if self.image_named(&image.name).is_some() {
            return Err(Rejection::ImageNameTaken(image.name.clone()));
        }
        check_limit(self.images.len(), IMAGES_MAX, "images")?;
        self.images.insert(
            image.id,
            Image {
                added_at: at,
                wanted: BTreeSet::new(),
                ..image.clone()
            },
        );
        Ok(Answer::Image(image.id))
    }

    /// Returns the change that adds an image, with the lowest feature level that can express it. `chosen` is the
    /// architecture that a user has named, and `found` the one that the files show. A known image keeps its own, unless
    /// the user has named one.
    pub fn plan_image(
        &self,
        image: Image,
        mut mode: BootMode,
        chosen: Option<Architecture>,
        found: Architecture,
    ) -> Change {
        let known = self.architecture_of_image(image.id);
        let unchosen = if self.images.contains_key(&image.id) {
            known
        } else {
            found
        };
        let architecture = chosen.unwrap_or(unchosen);
        if architecture.is_default() && known.is_default() {
            return Change::add_image(image, mode);
        }
        if architecture.is_arm() && image.manifest.kind() == ImageKind::Disk {
            mode.firmware = Firmware::Uefi;
        }
        Change::AddImageFor {
            image,
            mode,
            architecture,
        }
    }

    /// Checks that no VM or volume of the selected projects needs an image.
    pub(crate) fn check_image_unused(
        &self,
        id: ImageId,
        is_selected: impl Fn(&str) -> bool,
    ) -> Checked {
        let image = self.images.get(&id).ok_or(Rejection::UnknownImage)?;
        let users = self.vms_using(id).map(|vm| &vm.name);
        let users = Vec::from_iter(users.filter(|name| is_selected(name.project())));
        if let Some(first) = users.first() {
            return Err(Rejection::ImageInUse {
                image: self.name_of_image_in(first.project(), image).clone(),
                vms: listed(users.into_iter()),
            });
        }
        let mut volumes = self.volumes_awaiting(id);
        if let Some(volume) = volumes.find(|volume| is_selected(volume.definition.name.project())) {
            let volume = &volume.definition.name;
            let image = self.name_of_image_in(volume.project(), image);
            return Err(ImageRefusal::InUse {
                volume: volume.clone(),
                image: image.clone(),
            }
            .into());
        }
        Ok(())
    }

    /// Removes an image from the catalog, with everything recorded about it.
    pub(crate) fn forget_image(&mut self, id: ImageId) {
        self.images.remove(&id);
        self.boots.remove(&id);
        self.boot_modes.remove(&id);
        self.architectures.remove(&id);
        self.prefetches.remove(&id);
        self.starts.remove(&id);
        self.teams.image_projects.remove(&id);
        self.teams.image_names.remove(&id);
    }

    /// Removes the prefetch of an image by a node, if there is one.
    pub(crate) fn forget_prefetch(&mut self, id: ImageId, node: NodeId) {
        if let Some(nodes) = self.prefetches.get_mut(&id) {
            nodes.remove(&node);
            if nodes.is_empty() {
                self.prefetches.remove(&id);
            }
        }
    }

    /// Returns true if the cluster should store this record for the image.
    pub fn wants_boot(&self, image: ImageId, record: &BootRecord) -> bool {
        let fits = self
            .images
            .get(&image)
            .is_some_and(|image| check(record, image).is_ok());
        fits && self
            .boots
            .get(&image)
            .is_none_or(|known| record.is_better_than(known))
    }
}

/// Adds an image that all projects share. If only some projects have had the same content, it becomes shared.
pub(crate) fn add_image(state: &mut State, image: &Image, at: UnixMs) -> Outcome {
    check_new_image(state, image)?;
    if state.images.len() < IMAGES_MAX || state.images.contains_key(&image.id) {
        make_way_for_shared(state, image);
    }
    let answer = state.add_to_catalog(image, at)?;
    state.teams.image_projects.remove(&image.id);
    name_hidden_image(state, image);
    Ok(answer)
}

fn check_new_image(state: &State, image: &Image) -> Checked {
    limits::image(image)?;
    if image.holders.is_empty() {
        return Err(ImageRefusal::NoHolder {
            image: image.name.clone(),
        }
        .into());
    }
    if let Some(node) = image
        .holders
        .iter()
        .find(|node| !state.nodes.contains_key(node))
    {
        return Err(Rejection::UnknownNode(*node));
    }
    Ok(())
}

pub(crate) fn add_image_for(
    state: &mut State,
    image: &Image,
    mode: BootMode,
    architecture: Architecture,
    at: UnixMs,
) -> Outcome {
    let is_used = state.vms_using(image.id).next().is_some();
    let known = state.architecture_of_image(image.id);
    if is_used && known != architecture {
        return Err(ImageRefusal::OtherArchitecture {
            architecture: known,
        }
        .into());
    }
    let answer = add_image(state, image, at)?;
    if is_used {
        return Ok(answer);
    }

    state.boot_modes.remove(&image.id);
    state.architectures.remove(&image.id);
    if mode != BootMode::default() {
        state.boot_modes.insert(image.id, mode);
    }
    if !architecture.is_default() {
        state.architectures.insert(image.id, architecture);
    }
    Ok(answer)
}

pub(crate) fn delete_image(state: &mut State, id: ImageId) -> Outcome {
    state.check_image_unused(id, |_| true)?;
    state.forget_image(id);
    Ok(Answer::Done)
}

/// Adds a prefetch. The limits are checked again, because other commands were applied since the leader decided.
pub(crate) fn prefetch(
    state: &mut State,
    id: ImageId,
    node: NodeId,
    reason: &PrefetchReason,
    at: UnixMs,
) -> Outcome {
    let member = state.nodes.get(&node).ok_or(Rejection::UnknownNode(node))?;
    let image = state.images.get(&id).ok_or(Rejection::UnknownImage)?;
    let is_assigned = state.prefetches_of(id).any(|(known, _)| known == node);
    if image.holders.contains(&node) || image.wanted.contains(&node) || is_assigned {
        return Ok(Answer::Done);
    }
    if !member.shares_images {
        return Err(ImageRefusal::NodeSharesNoImages { node }.into());
    }
    limits::prefetch_reason(reason)?;
    let in_progress = prefetches_in_progress(state);
    check_limit(
        in_progress.values().sum(),
        PREFETCHES_MAX,
        "copies ahead of need",
    )?;
    let on_node = in_progress.get(&node).copied().unwrap_or(0);
    check_limit(
        on_node,
        PREFETCHES_PER_NODE_MAX,
        "copies ahead of need on one node",
    )?;
    let prefetch = Prefetch {
        reason: reason.clone(),
        at,
        is_refused: false,
    };
    state
        .prefetches
        .entry(id)
        .or_default()
        .insert(node, prefetch);
    Ok(Answer::Done)
}

/// Ends a prefetch. With `refused_at`, the node has refused it at that time, and the refusal is kept. Without it,
/// the prefetch is removed.
pub(crate) fn end_prefetch(
    state: &mut State,
    id: ImageId,
    node: NodeId,
    refused_at: Option<UnixMs>,
) -> Outcome {
    let known = state
        .prefetches
        .get_mut(&id)
        .and_then(|nodes| nodes.get_mut(&node));
    match (known, refused_at) {
        (Some(prefetch), Some(at)) => {
            prefetch.is_refused = true;
            prefetch.at = at;
        }
        (Some(_), None) => state.forget_prefetch(id, node),
        (None, _) => {}
    }
    Ok(Answer::Done)
}

pub(crate) fn want_copy(state: &mut State, id: ImageId, node: NodeId) -> Outcome {
    let member = state.nodes.get(&node).ok_or(Rejection::UnknownNode(node))?;
    let image = state.images.get_mut(&id).ok_or(Rejection::UnknownImage)?;
    if image.holders.contains(&node) {
        return Ok(Answer::Done);
    }
    if !member.shares_images {
        return Err(ImageRefusal::NodeSharesNoImages { node }.into());
    }
    image.wanted.insert(node);
    state.forget_prefetch(id, node);
    Ok(Answer::Done)
}

/// Releases a node's copy of an image. The same checks apply to a copy that the state does not record; accepting
/// that request changes nothing.
pub(crate) fn release_copy(state: &mut State, id: ImageId, node: NodeId) -> Outcome {
    let image = state.images.get(&id).ok_or(Rejection::UnknownImage)?;
    if let Err(reason) = state.may_release(id, node) {
        return Err(Rejection::CopyNeeded {
            image: image.name.clone(),
            node,
            reason: reason.to_string(),
        });
    }
    if let Some(image) = state.images.get_mut(&id) {
        image.holders.remove(&node);
    }
    Ok(Answer::Done)
}

/// Applies a node's report on its copy. An image whose last copy is gone stays in the catalog, so that users see
/// the loss.
pub(crate) fn report_copy(state: &mut State, id: ImageId, node: NodeId, present: bool) -> Outcome {
    let image = state.images.get_mut(&id).ok_or(Rejection::UnknownImage)?;
    if present {
        image.wanted.remove(&node);
        image.holders.insert(node);
        state.forget_prefetch(id, node);
    } else {
        image.holders.remove(&node);
    }
    Ok(Answer::Done)
}

/// Records what a boot reads. Two nodes may report a boot at the same time, so a record that is no better than the
/// stored one is ignored without an error.
pub(crate) fn record_boot(state: &mut State, id: ImageId, record: &BootRecord) -> Outcome {
    check(
        record,
        state.images.get(&id).ok_or(Rejection::UnknownImage)?,
    )?;
    if state.wants_boot(id, record) {
        state.boots.insert(id, record.clone());
    }
    Ok(Answer::Done)
}
