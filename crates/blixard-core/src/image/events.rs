//! The events of an import and of the removal of an image.

use super::record::Image;
use crate::{EventKind, ImageId, ImageName, NodeId, State};

impl State {
    pub(crate) fn import_events(&self, image: &Image) -> Vec<EventKind> {
        let known = self.images.get(&image.id);
        let is_new = |node: &&NodeId| known.is_none_or(|known| !known.holders.contains(node));
        let happened = |(at, node): (usize, &NodeId)| match (known, at) {
            (None, 0) => EventKind::ImageAdded {
                image: image.name.clone(),
                node: *node,
            },
            _ => EventKind::ImageFetched {
                image: image.name.clone(),
                node: *node,
            },
        };
        let holders = image.holders.iter().filter(is_new);
        holders.enumerate().map(happened).collect()
    }

    pub(crate) fn image_removal_events(&self, id: ImageId) -> Vec<EventKind> {
        Vec::from_iter(
            self.image_name(id)
                .map(|image| EventKind::ImageRemoved { image }),
        )
    }

    pub(crate) fn image_name(&self, id: ImageId) -> Option<ImageName> {
        self.images.get(&id).map(|image| image.name.clone())
    }
}
