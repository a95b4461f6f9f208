//! Imports a container from a file that `docker save` or a similar tool has written.

use std::path::Path;

use blixard_api::ImageView;
use blixard_containers::{Content, Pull};
use blixard_core::ImageName;

use super::fetch::{Fetcher, store_content};
use super::{Importer, Purpose, Upload, usual_architecture};

impl Importer {
    /// Converts a saved container on this host, and uploads the result.
    #[doc(hidden)]
    pub async fn import_saved(
        &self,
        name: &ImageName,
        path: &Path,
        purpose: Purpose,
    ) -> anyhow::Result<ImageView> {
        let architecture = match purpose {
            Purpose::BootOn(chosen) => chosen,
            Purpose::Boot | Purpose::Data => usual_architecture(&self.client).await?,
        };
        let fetcher = Fetcher::of_user(self.downloader.clone());
        let pull = Pull {
            downloader: self.downloader.clone(),
            scratch: fetcher.scratch.clone(),
            debian_mirror: self.library().debian_mirror()?,
            architecture,
            is_data: purpose == Purpose::Data,
        };

        let label = path.display().to_string();
        let (content, purpose) = match pull.run_on_saved(path).await? {
            Content::Disk(disk) => (
                Content::Disk(fetcher.unpack(disk, None, &label).await?),
                purpose,
            ),
            // The kernel shows the architecture.
            container => (container, Purpose::Boot),
        };
        let source = store_content(content, label, |label, file| async move {
            self.upload(Upload::of_file(label, file)?).await
        });
        self.add(name, source.await?, purpose).await
    }
}
