//! All decoders of outside input, for `fuzz`. Each returns the message with which it rejects its input.

use std::io;

use blixard_images::registry::Document;

use crate::spool::Extent;
use crate::tree::Tree;
use crate::{Settings, ext4, layer, users};

/// Applies the archive of a layer twice, so that its whiteouts find files, and plans a disk for the result.
pub fn layer(archive: &[u8]) -> Result<(), String> {
    let decode = || {
        let mut tree = Tree::default();
        for _ in 0..2 {
            layer::apply(archive, &mut tree, &mut |content, _| {
                io::copy(content, &mut io::sink())?;
                Ok(Extent::default())
            })?;
        }
        ext4::plan(&Tree::default(), &tree).map(drop)
    };
    decode().map_err(|error| format!("{error:#}"))
}

/// Reads an index, a manifest, or the settings of an image.
pub fn document(content: &[u8]) -> Result<(), String> {
    if Document::parse(content).is_ok() {
        return Ok(());
    }
    let settings = Settings::parse(content).map_err(|error| error.to_string())?;
    let accounts = settings.process().env.join("\n");
    let user = users::resolve(&settings.process().user, &accounts, &accounts);
    user.map(drop).map_err(|error| error.to_string())
}
