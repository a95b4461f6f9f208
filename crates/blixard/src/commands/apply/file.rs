//! The file that `blixard apply` reads and `blixard export` writes.
//!
//! Errors name line and column, and never show the lines around them, because user data may hold passwords.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use blixard_core::limits::{LABEL_VALUE_CHARS_MAX, TEXT_PATTERN};
use blixard_core::{
    ImageId, ImageName, LanDefinition, Policy, Project, ProjectName, SignOnRule, VmDefinition,
    VolumeDefinition,
};
use blixard_runtime::text::{decode_text, with_line_feeds};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_saphyr::{Location, Spanned};

use super::super::backup::AttachmentEntry;
use super::super::host_entries::{DeviceEntry, PoolEntry};
use super::document::{Document, GrantEntry};
use super::names;
use super::yaml::{self, UnknownTag, line_of_folded_script};
use crate::failure::{Exit, Failure};
use crate::support::{files, output};

/// Largest file: more than 100,000 VMs without user data.
const FILE_BYTES_MAX: usize = 32 << 20;
/// Most values in a file, and most that its aliases may add.
const VALUES_MAX: usize = 4_000_000;
/// Values that aliases may add to any file, and for each of its bytes. A short entry may repeat a long definition, but a
/// few lines whose aliases nest must not keep the parser busy.
const ALIAS_VALUES_MIN: usize = 20_000;
const ALIAS_VALUES_PER_BYTE: usize = 32;
/// Longest reason in an error. The parser quotes unknown keys, which may have any length.
const REASON_CHARS_MAX: usize = 400;
/// Characters that look like spaces, and that YAML reads as text.
const NO_BREAK_SPACES: [char; 2] = ['\u{a0}', '\u{202f}'];
/// Spaces in place of a tab at the start of a line. They are as wide as the `- ` of a list.
const TAB: &str = "  ";

/// VMs of a cluster, and the images that they need.
#[derive(Debug, PartialEq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Blixard cluster file", extend("patternProperties" = { "^x-": {} }))]
pub(super) struct Content<Image, Network, Volume, Vm> {
    /// Name that marks the VMs which this file creates, for `--prune`. Without a value, the absolute path of the file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = LABEL_VALUE_CHARS_MAX), regex(pattern = TEXT_PATTERN))]
    pub(super) project: Option<String>,
    /// Projects that the cluster must have. `--prune` never deletes one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) projects: Vec<Project>,
    /// Roles that keys must have. `--prune` never revokes one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) grants: Vec<GrantEntry>,
    /// Rules of single sign-on that the cluster must have. `--prune` never deletes one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) sso: Vec<SignOnRule>,
    /// Policies that the cluster must have. `--prune` never deletes one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) policies: Vec<Policy>,
    /// Pools that hosts must have. `--prune` never removes one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) pools: Vec<PoolEntry>,
    /// Devices of hosts that must have a name. `--prune` never removes one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) devices: Vec<DeviceEntry>,
    /// Snapshots and backups that running guests must have as read-only disks. `--prune` never detaches one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) attachments: Vec<AttachmentEntry>,
    /// Images that the cluster must have. Others that it has need not be listed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) images: Option<Vec<Image>>,
    /// LANs that the cluster must have. `--prune` never deletes one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) networks: Option<Vec<Network>>,
    /// Volumes that the cluster must have. `--prune` never deletes one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) volumes: Option<Vec<Volume>>,
    /// Definitions of the VMs.
    pub(super) vms: Vec<Vm>,
}

/// Image that the cluster must have.
#[derive(Debug, Clone, PartialEq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ImageEntry {
    /// Name of the image.
    pub(super) name: ImageName,
    /// Id that the image must have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) id: Option<ImageId>,
    /// Disk to import if the cluster has no image of this name: a path from the folder of this file, a URL, or a name
    /// that `blixard image search` lists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) from: Option<String>,
    /// SHA-256 or SHA-512 hash of the download, or the URL of a list of hashes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) checksum: Option<String>,
}

/// Content without positions.
pub(super) type Plain = Content<ImageEntry, LanDefinition, VolumeDefinition, VmDefinition>;

/// File that was read.
#[derive(Debug)]
pub(super) struct Source {
    /// Name of the file in messages.
    pub(super) name: String,
    /// Folder in which paths in the file start.
    pub(super) folder: PathBuf,
    /// Value of the project label; `None` for standard input without a `project`.
    pub(super) project: Option<String>,
    pub(super) projects: Vec<Spanned<Project>>,
    pub(super) grants: Vec<Spanned<GrantEntry>>,
    pub(super) sso: Vec<Spanned<SignOnRule>>,
    pub(super) policies: Vec<Spanned<Policy>>,
    pub(super) pools: Vec<Spanned<PoolEntry>>,
    pub(super) devices: Vec<Spanned<DeviceEntry>>,
    pub(super) attachments: Vec<Spanned<AttachmentEntry>>,
    pub(super) images: Vec<Spanned<ImageEntry>>,
    pub(super) networks: Vec<Spanned<LanDefinition>>,
    pub(super) volumes: Vec<Spanned<VolumeDefinition>>,
    pub(super) vms: Vec<Spanned<VmDefinition>>,
    /// False for a file without the key `vms`.
    pub(super) lists_vms: bool,
    /// Number of tabs that were replaced at the start of each line.
    tabs: Vec<usize>,
    /// Content of the file, for a second reading with the names of the hosts.
    text: String,
}

impl Source {
    pub(super) fn read(path: &Path) -> anyhow::Result<Self> {
        if files::is_stdio(path) {
            return Self::parse(
                "standard input",
                &read_text(std::io::stdin(), "standard input")?,
            );
        }

        let name = path.display().to_string();
        let opened = path
            .canonicalize()
            .or_else(|_| std::path::absolute(path))
            .and_then(|whole| Ok((File::open(path)?, whole)));
        let (file, whole) =
            opened.map_err(|error| Failure::usage(format!("open {name}: {error}")))?;
        let mut source = Self::parse(&name, &read_text(&file, &name)?)?;
        // A pipe, as in `-f <(command)`, has the same path for every content.
        if file.metadata().is_ok_and(|metadata| metadata.is_file()) && !whole.starts_with("/dev") {
            source.folder = whole.parent().unwrap_or(&whole).to_owned();
            source.project.get_or_insert_with(|| project_of(&whole));
        }
        Ok(source)
    }

    /// Reads the VMs again, now that the names of the hosts are known.
    pub(super) fn resolve_hosts(&mut self) -> anyhow::Result<()> {
        self.vms = Self::parse(&self.name, &self.text)?.vms;
        Ok(())
    }

    /// Gives the names of VMs, volumes and policies their project, so that they compare with those of the cluster.
    pub(super) fn qualify(&mut self, home: &ProjectName) -> anyhow::Result<()> {
        for policy in self.policies.iter_mut().map(|it| &mut it.value) {
            policy.name = policy.name.in_project(home);
        }
        for volume in self.volumes.iter_mut().map(|it| &mut it.value) {
            volume.name = volume.name.in_project(home);
        }
        for vm in self.vms.iter_mut().map(|it| &mut it.value) {
            vm.name = vm.name.in_project(home);
            for volume in &mut vm.volumes {
                *volume = volume.in_project(&vm.name.project_name());
            }
        }
        self.check_names()
    }

    fn parse(name: &str, original: &str) -> anyhow::Result<Self> {
        let (text, tabs) = normalized(original);
        let name = name.to_owned();
        let folder = PathBuf::from(".");
        let mut source = Self {
            name,
            folder,
            project: None,
            projects: Vec::new(),
            grants: Vec::new(),
            sso: Vec::new(),
            policies: Vec::new(),
            pools: Vec::new(),
            devices: Vec::new(),
            attachments: Vec::new(),
            images: Vec::new(),
            networks: Vec::new(),
            volumes: Vec::new(),
            vms: Vec::new(),
            lists_vms: false,
            tabs,
            text: original.to_owned(),
        };
        if text
            .lines()
            .map(str::trim)
            .all(|line| line.is_empty() || line.starts_with('#') || line == "---")
        {
            bail!(
                Failure::usage(format!("{} is empty", source.name))
                    .next_step("`vms: []` describes no VMs")
            );
        }

        let text = yaml::with_empty_collections(&text).map_err(|tag| source.tag_error(&tag))?;
        let documents = serde_saphyr::from_multiple_with_options(&text, options_for(&text));
        let documents = documents.map_err(|error| source.syntax_error(&error, &text))?;
        source.add_documents(documents)?;
        source.check_scripts(&text)?;
        source.check_names()?;
        Ok(source)
    }

    fn check_names(&self) -> anyhow::Result<()> {
        let projects = self.projects.iter();
        self.check_unique(
            "project",
            projects.map(|it| (it.value.name.as_str(), it.referenced)),
        )?;
        let policies = self.policies.iter();
        self.check_unique(
            "policy",
            policies.map(|it| (it.value.name.as_str(), it.referenced)),
        )?;
        self.check_unique(
            "image",
            self.images
                .iter()
                .map(|image| (image.value.name.as_str(), image.referenced)),
        )?;
        self.check_unique(
            "network",
            self.networks
                .iter()
                .map(|it| (it.value.name.as_str(), it.referenced)),
        )?;
        self.check_unique(
            "volume",
            self.volumes
                .iter()
                .map(|it| (it.value.name.as_str(), it.referenced)),
        )?;
        let mut granted = BTreeSet::new();
        for Spanned {
            value, referenced, ..
        } in &self.grants
        {
            if !granted.insert((value.client, &value.project)) {
                let place = self.position(*referenced);
                bail!(Failure::usage(format!(
                    "{place}: a second grant is for the same key and project"
                )));
            }
        }
        self.check_unique(
            "VM",
            self.vms
                .iter()
                .map(|vm| (vm.value.name.as_str(), vm.referenced)),
        )?;
        Ok(())
    }

    /// Joins the lists of all documents of the file.
    fn add_documents(&mut self, documents: Vec<Document>) -> anyhow::Result<()> {
        if documents.iter().all(Document::is_empty) {
            let failure = Failure::usage(format!("{}:1:1: missing field `vms`", self.name));
            bail!(failure.next_step("`vms: []` describes no VMs"));
        }
        self.lists_vms = documents.iter().any(|document| document.vms.is_some());
        for document in documents {
            if let Some(project) = document.project {
                self.set_project(project)?;
            }
            self.projects.extend(document.projects.unwrap_or_default());
            self.grants.extend(document.grants.unwrap_or_default());
            self.policies.extend(document.policies.unwrap_or_default());
            self.pools.extend(document.pools.unwrap_or_default());
            self.devices.extend(document.devices.unwrap_or_default());
            self.attachments
                .extend(document.attachments.unwrap_or_default());
            self.sso.extend(document.sso.unwrap_or_default());
            self.images.extend(document.images.unwrap_or_default());
            self.networks.extend(document.networks.unwrap_or_default());
            self.volumes.extend(document.volumes.unwrap_or_default());
            self.vms.extend(document.vms.unwrap_or_default());
        }
        for vm in &mut self.vms {
            // YAML ends the text after `>` and `|` with a line feed.
            let description = &mut vm.value.description;
            description.truncate(description.trim_end_matches('\n').len());
        }
        Ok(())
    }

    fn set_project(&mut self, project: Spanned<String>) -> anyhow::Result<()> {
        let place = self.position(project.referenced);
        if project.value.chars().count() > LABEL_VALUE_CHARS_MAX {
            let text = format!("{place}: a project has at most {LABEL_VALUE_CHARS_MAX} characters");
            bail!(Failure::new(Exit::Conflict, text));
        }
        if self.project.as_ref().is_some_and(|it| *it != project.value) {
            let failure =
                Failure::usage(format!("{place}: an earlier document has another project"));
            bail!(failure.next_step("put each project into a file of its own"));
        }
        self.project = Some(project.value);
        Ok(())
    }

    /// Refuses user data whose lines YAML has joined. Its first line is a comment, so the guest would ignore it all.
    fn check_scripts(&self, text: &str) -> anyhow::Result<()> {
        if !self
            .vms
            .iter()
            .any(|vm| vm.value.first_boot.user_data.is_some())
        {
            return Ok(());
        }
        let Some(line) = line_of_folded_script(text) else {
            return Ok(());
        };
        let text = format!("{}:{line}: `>` joins the lines of the user data", self.name);
        bail!(Failure::usage(text).next_step("write `|` in place of `>`; nothing was changed"))
    }

    /// Returns a position as compilers write it, so that editors can go there.
    pub(super) fn position(&self, at: Location) -> String {
        let tabs = (at.line() as usize)
            .checked_sub(1)
            .and_then(|index| self.tabs.get(index))
            .copied()
            .unwrap_or(0);
        let column = at
            .column()
            .saturating_sub((tabs * (TAB.len() - 1)) as u64)
            .max(1);
        format!("{}:{}:{column}", self.name, at.line())
    }

    fn tag_error(&self, UnknownTag { name, line }: &UnknownTag) -> Failure {
        let name = output::clean(&plain_reason(name));
        Failure::usage(format!("{}:{line}: the tag {name} is unknown", self.name)).next_step(
            "write the value itself, in quotes if it begins with `!`; nothing was changed",
        )
    }

    fn syntax_error(&self, error: &serde_saphyr::Error, text: &str) -> Failure {
        use serde_saphyr::MessageFormatter;

        let error = error.without_snippet();
        let place = error
            .location()
            .map_or_else(|| self.name.clone(), |at| self.position(at));
        let reason = serde_saphyr::UserMessageFormatter.format_message(error);
        let reason = output::clean(&plain_reason(&reason));

        let line = error
            .location()
            .and_then(|at| text.lines().nth((at.line() as usize).checked_sub(1)?));
        let advice = line
            .and_then(advice_for)
            .map(str::to_owned)
            .or_else(|| advice_on_indentation(text));
        let advice = advice.as_deref().unwrap_or("correct the file");
        Failure::usage(format!("{place}: {reason}"))
            .next_step(format!("{advice}; nothing was changed"))
    }

    fn check_unique<'a>(
        &self,
        what: &str,
        names: impl Iterator<Item = (&'a str, Location)>,
    ) -> anyhow::Result<()> {
        let mut seen = BTreeSet::new();
        for (name, at) in names {
            ensure!(
                seen.insert(name),
                Failure::usage(format!(
                    "{}: a second {what} is named {name}",
                    self.position(at)
                ))
            );
        }
        Ok(())
    }
}

/// Returns the parser's reason without the names of Rust's types, and at a readable length.
fn plain_reason(reason: &str) -> String {
    match reason {
        "invalid u8" | "invalid u16" | "invalid u32" | "invalid u64" => {
            "expected a whole number, without sign, point or unit".to_owned()
        }
        "expected mapping start" => "expected entries of the form `key: value`".to_owned(),
        _ => match reason.char_indices().nth(REASON_CHARS_MAX) {
            Some((end, _)) => format!("{}...", &reason[..end]),
            None => reason.to_owned(),
        },
    }
}

/// Returns advice for a refused line whose mistake is hard to see, as in text that was copied from a web page.
fn advice_for(line: &str) -> Option<&'static str> {
    if line.contains(NO_BREAK_SPACES) {
        Some("replace the no-break spaces of this line with plain spaces")
    } else if line.contains(['\u{2018}', '\u{201c}', '\u{201d}']) {
        Some("replace the curly quotes of this line with plain quotes")
    } else if line.starts_with("```") {
        Some("remove the lines with ```, which belong to Markdown")
    } else if line.trim_start().starts_with("//") {
        Some("begin comments with `#`")
    } else {
        None
    }
}

/// Returns advice if no-break spaces indent a line. Such a line ends the entry before it, so the error is reported there.
fn advice_on_indentation(text: &str) -> Option<String> {
    let index = text
        .lines()
        .position(|line| line.trim_start_matches(' ').starts_with(NO_BREAK_SPACES))?;
    Some(format!(
        "replace the no-break spaces that indent line {} with plain spaces",
        index + 1
    ))
}

fn options_for(text: &str) -> serde_saphyr::Options {
    let alias_values_max = (ALIAS_VALUES_MIN + ALIAS_VALUES_PER_BYTE * text.len()).min(VALUES_MAX);
    serde_saphyr::options! {
        with_snippet: false,
        budget: serde_saphyr::budget! {
            max_nodes: VALUES_MAX,
            max_events: 2 * VALUES_MAX,
            max_aliases: VALUES_MAX,
            max_merge_keys: VALUES_MAX,
            // Many VMs may share one anchor.
            enforce_alias_anchor_ratio: false,
        },
        alias_limits: serde_saphyr::alias_limits! { max_total_replayed_events: alias_values_max },
    }
}

fn read_text(content: impl Read, name: &str) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    let read = content
        .take(FILE_BYTES_MAX as u64 + 1)
        .read_to_end(&mut bytes);
    read.map_err(|error| Failure::usage(format!("read {name}: {error}")))?;
    if bytes.len() > FILE_BYTES_MAX {
        bail!(
            Failure::usage(format!(
                "{name} is larger than {} MiB",
                FILE_BYTES_MAX >> 20
            ))
            .next_step("split it")
        );
    }
    let not_text = || {
        Failure::usage(format!("{name} is not text in UTF-8, UTF-16 or Latin-1"))
            .next_step("save it as UTF-8")
    };
    Ok(decode_text(&bytes).ok_or_else(not_text)?)
}

/// Ends each line with `\n`, and replaces the tabs with which lines begin, which YAML forbids. Returns the number of
/// tabs for each line, too.
fn normalized(text: &str) -> (String, Vec<usize>) {
    let text = with_line_feeds(text);
    let mut spaced = String::with_capacity(text.len());
    let mut counts = Vec::new();
    for line in text.split_inclusive('\n') {
        let rest = line.trim_start_matches('\t');
        counts.push(line.len() - rest.len());
        spaced += &TAB.repeat(line.len() - rest.len());
        spaced += rest;
    }
    (spaced, counts)
}

/// Returns a path as the value of a label. One that is too long, or is no plain text, becomes its hash.
fn project_of(path: &Path) -> String {
    let fits = |text: &&str| {
        text.chars().count() <= LABEL_VALUE_CHARS_MAX && !text.contains(char::is_control)
    };
    let hash = || blake3::hash(path.as_os_str().as_encoded_bytes()).to_string();
    path.to_str().filter(fits).map_or_else(hash, str::to_owned)
}

/// Returns the YAML of a file, and checks that `apply` reads the same from it.
pub(super) fn encode(content: &Plain) -> anyhow::Result<String> {
    type Written =
        Content<ImageEntry, LanDefinition, VolumeDefinition, names::Translated<VmDefinition>>;

    let reads_back = |text: &String| {
        let (text, _) = normalized(text);
        let read = serde_saphyr::from_str_with_options::<Written>(&text, options_for(&text));
        let is_same = |read: Written| {
            let vms = read.vms.iter().map(|vm| &vm.0);
            vms.eq(&content.vms)
                && read.project == content.project
                && read.policies == content.policies
                && read.images == content.images
                && read.networks == content.networks
                && read.volumes == content.volumes
        };
        read.is_ok_and(is_same) && line_of_folded_script(&text).is_none()
    };
    let readable = serde_saphyr::ser_options! { folded_wrap_chars: usize::MAX };
    if let Ok(text) = serde_saphyr::to_string_with_options(content, readable)
        && let Some(text) = [names::in_export(&text), text].into_iter().find(reads_back)
    {
        return Ok(text);
    }
    // The readable styles of YAML cannot hold every text.
    let quoted = serde_saphyr::ser_options! { quote_all: true, prefer_block_scalars: false };
    let text = serde_saphyr::to_string_with_options(content, quoted)
        .context("encode the definitions as YAML")?;
    ensure!(
        reads_back(&text),
        "the definitions do not fit in one file: select fewer with names or --label"
    );
    Ok(text)
}

/// Returns the JSON schema of the file.
pub(super) fn schema() -> String {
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

#[cfg(test)]
mod tests;
