//! The events of an import and of the removal of an image.

use super::record::Image;
use crate::{EventKind, ImageId, ImageName, State};

impl State {
    pub(crate) fn import_events(&self, image: &Image) -> Vec<EventKind> {
        let known = self.images.get(&image.id);
        let mut events = Vec::new();
        for &node in &image.holders {
            if known.is_some_and(|known| known.holders.contains(&node)) {
                continue;
            }
            let image = image.name.clone();
            if known.is_none() && events.is_empty() {
                events.push(EventKind::ImageAdded { image, node });
            } else {
                events.push(EventKind::ImageFetched { image, node });
            }
        }
        events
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
