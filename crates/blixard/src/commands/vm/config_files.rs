//! The flag `--config-file`, whose content comes from a document or from a file of this computer.

use std::path::Path;
use std::str::FromStr;

use blixard_api::{Client, PutDefinition};
use blixard_client::internal::{LocalFile, has_level};
use blixard_core::{ConfigSource, FeatureLevel, FirstBoot};

use crate::failure::Failure;
use crate::support::retry::cluster_client;

/// Value of `--config-file`.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum ConfigFileArgument {
    Document(ConfigSource),
    Local(LocalFile),
}

impl FromStr for ConfigFileArgument {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match LocalFile::parse(text) {
            Some(local) => local.map(Self::Local).map_err(|error| error.to_string()),
            None => match text.parse() {
                Ok(source) => Ok(Self::Document(source)),
                Err(error) => Err(format!("{error}; a local file is written as PATH=./FILE")),
            },
        }
    }
}

/// Adds the files of the flags, and reads the local ones.
pub(super) fn read(
    arguments: &[ConfigFileArgument],
    first_boot: &mut FirstBoot,
) -> anyhow::Result<()> {
    for argument in arguments {
        match argument {
            ConfigFileArgument::Document(source) => first_boot.files.push(source.clone()),
            ConfigFileArgument::Local(file) => {
                let text = file.read(Path::new("."))?;
                if first_boot
                    .inline_files
                    .insert(file.path.clone(), text)
                    .is_some()
                {
                    return Err(Failure::usage(format!(
                        "a second file has the path {}",
                        file.path
                    ))
                    .into());
                }
            }
        }
    }
    Ok(())
}

/// Has the node read the documents again, if the flags name any. A node of an earlier release would refuse that wish.
pub(super) async fn ask_to_reread(
    client: &Client,
    given: &FirstBoot,
    request: &mut PutDefinition,
) -> anyhow::Result<()> {
    request.reread_files =
        !given.files.is_empty() && has_level(&cluster_client(client), FeatureLevel::FIFTH).await?;
    Ok(())
}
