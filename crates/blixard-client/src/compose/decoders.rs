//! The translator as a decoder of outside input, for `fuzz`. It reads no file of this computer.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use blixard_core::VmDefinition;

use super::model::{ComposeOptions, Source};
use super::stack;

/// Names of the parts of an input after the two Compose files.
const FURTHER_FILES: [&str; 4] = [".env", "app.env", "base.yaml", "config/app.conf"];

/// Most memory that the translator takes for any input. Its own estimate leaves out the slack of the allocator.
pub const MEMORY_BYTES_MAX: usize = 3 * super::reader::MEMORY_BYTES_MAX;

/// Translates a Compose file. Its override file and `FURTHER_FILES` may follow, each after a zero byte.
///
/// # Errors
/// The refusals, one in each line.
pub fn translate(input: &[u8]) -> Result<Vec<VmDefinition>, String> {
    let folder = Path::new("/home/ada/shop");
    let mut parts = input.split(|byte| *byte == 0);
    let mut sources = Vec::new();
    for (name, part) in ["compose.yaml", "override.yaml"]
        .into_iter()
        .zip(&mut parts)
    {
        sources.push(Source {
            name: name.to_owned(),
            text: String::from_utf8_lossy(part).into_owned(),
        });
    }
    let files: BTreeMap<PathBuf, Vec<u8>> = FURTHER_FILES
        .into_iter()
        .zip(parts)
        .map(|(name, part)| (folder.join(name), part.to_vec()))
        .collect();

    let translated = stack::translate(&sources, folder, &ComposeOptions::default(), &files);
    let services = translated.map_err(|refusals| refusals.join("\n"))?.services;
    Ok(services
        .into_iter()
        .map(|service| service.definition)
        .collect())
}
