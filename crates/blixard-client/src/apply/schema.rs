//! Writes the format of a file: the YAML of an export, and the JSON schema for editors.

use std::sync::Arc;

use anyhow::{Context, ensure};
use blixard_core::{LanDefinition, VmDefinition, VolumeDefinition};

use super::file::{Content, ImageEntry, Plain, normalized, options_for};
use super::names::{self, Translated};
use super::yaml::line_of_folded_script;
use crate::hosts::Directory;

/// Content as a reader of the file sees it.
type Written = Content<ImageEntry, LanDefinition, VolumeDefinition, Translated<VmDefinition>>;

/// Returns the YAML of a file, and checks that a reader gets the same content from it. Nodes that `hosts` does not name
/// keep their numbers.
pub fn encode(content: &Plain, hosts: &Arc<Directory>) -> anyhow::Result<String> {
    let readable = serde_saphyr::ser_options! { folded_wrap_chars: usize::MAX };
    if let Ok(with_numbers) = serde_saphyr::to_string_with_options(content, readable) {
        let with_names = names::in_export(&with_numbers, hosts);
        for text in [with_names, with_numbers] {
            if reads_back(&text, content, hosts) {
                return Ok(text);
            }
        }
    }

    // The readable styles of YAML cannot hold every text.
    let quoted = serde_saphyr::ser_options! { quote_all: true, prefer_block_scalars: false };
    let text = serde_saphyr::to_string_with_options(content, quoted)
        .context("encode the definitions as YAML")?;
    ensure!(
        reads_back(&text, content, hosts),
        "the definitions do not fit in one file: select fewer with names or --label"
    );
    Ok(text)
}

fn reads_back(text: &str, content: &Plain, hosts: &Arc<Directory>) -> bool {
    let (text, _) = normalized(text);
    let (read, _) = names::with_directory(Some(hosts), || {
        serde_saphyr::from_str_with_options::<Written>(&text, options_for(&text))
    });
    let Ok(read) = read else {
        return false;
    };
    read.vms.iter().map(|vm| &vm.0).eq(&content.vms)
        && read.project == content.project
        && read.policies == content.policies
        && read.images == content.images
        && read.networks == content.networks
        && read.volumes == content.volumes
        && line_of_folded_script(&text).is_none()
}

/// Returns the JSON schema of the file.
pub fn schema() -> String {
    // Editors know draft 7 best.
    let schema = schemars::generate::SchemaSettings::draft07()
        .into_generator()
        .into_root_schema_for::<Plain>();
    let mut schema = schema.to_value();
    names::in_schema(&mut schema);
    // An export always has `vms`, and a written file need not.
    if let Some(fields) = schema.as_object_mut() {
        fields.remove("required");
    }
    serde_json::to_string_pretty(&schema).expect("a schema is JSON") + "\n"
}
