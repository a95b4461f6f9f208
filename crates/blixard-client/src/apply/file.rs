//! The file that `blixard apply` reads and `blixard export` writes.
//!
//! Errors name line and column, and never show the lines around them, because user data may hold passwords.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use blixard_core::limits::{LABEL_VALUE_CHARS_MAX, TEXT_PATTERN};
use blixard_core::{
    ConfigSource, ImageId, ImageName, LanDefinition, Policy, Project, ProjectName, SignOnRule,
    VmDefinition, VolumeDefinition,
};
use blixard_images::registry::Reference;
use blixard_runtime::text::{decode_text, with_line_feeds};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_saphyr::{Location, Spanned};

use super::document::{Document, GrantEntry};
use super::names;
use super::yaml::{self, UnknownTag, line_of_folded_script};
use crate::attachment::AttachmentEntry;
use crate::compose::{Service, Stack};
use crate::error::{Error, Failure, FailureKind};
use crate::host_entries::{DeviceEntry, PoolEntry};
use crate::hosts::Directory;
use crate::local_file::LocalFile;
use crate::text::clean;

/// Largest file: more than 100,000 VMs without user data.
const FILE_BYTES_MAX: usize = 32 << 20;
/// Most values in a file, and most that its aliases may add.
const VALUES_MAX: usize = 4_000_000;
/// Aliases may add `ALIAS_VALUES_MIN` values to any file, and `ALIAS_VALUES_PER_BYTE` more for each of its bytes. A
/// short entry may repeat a long definition, but a few lines whose aliases nest must not keep the parser busy.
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
pub struct Content<Image, Network, Volume, Vm> {
    /// Name that marks the VMs which this file creates, for `--prune`. Without a value, the absolute path of the file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = LABEL_VALUE_CHARS_MAX), regex(pattern = TEXT_PATTERN))]
    pub project: Option<String>,
    /// Projects that the cluster must have. `--prune` never deletes one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub projects: Vec<Project>,
    /// Roles that keys must have. `--prune` never revokes one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub grants: Vec<GrantEntry>,
    /// Rules of single sign-on that the cluster must have. `--prune` never deletes one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sso: Vec<SignOnRule>,
    /// Policies that the cluster must have. `--prune` never deletes one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub policies: Vec<Policy>,
    /// Pools that hosts must have. `--prune` never removes one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pools: Vec<PoolEntry>,
    /// Devices of hosts that must have a name. `--prune` never removes one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<DeviceEntry>,
    /// Snapshots and backups that running guests must have as read-only disks. `--prune` never detaches one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attachments: Vec<AttachmentEntry>,
    /// Images that the cluster must have. Others that it has need not be listed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub images: Option<Vec<Image>>,
    /// LANs that the cluster must have. `--prune` never deletes one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub networks: Option<Vec<Network>>,
    /// Volumes that the cluster must have. `--prune` never deletes one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volumes: Option<Vec<Volume>>,
    /// Definitions of the VMs.
    pub vms: Vec<Vm>,
}

/// Image that the cluster must have.
#[derive(Debug, Clone, PartialEq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImageEntry {
    /// Name of the image.
    pub name: ImageName,
    /// Id that the image must have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<ImageId>,
    /// Disk to import if the cluster has no image of this name: a path from the folder of this file, a URL, or a name
    /// that `blixard image search` lists. It may also be a reference to a container, whose change updates its VMs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// SHA-256 or SHA-512 hash of the download, or the URL of a list of hashes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksum: Option<String>,
}

/// Content without positions.
pub type Plain = Content<ImageEntry, LanDefinition, VolumeDefinition, VmDefinition>;

/// A file in the format of `blixard apply`, in YAML or JSON.
#[derive(Debug)]
#[non_exhaustive]
pub struct ClusterFile {
    /// Name of the file in messages.
    pub(super) name: String,
    /// Folder in which paths in the file start.
    pub(super) folder: PathBuf,
    /// Value of the label `blixard.project`, which marks the VMs that this file creates. It is not the name of a
    /// project of the cluster. `None` for standard input without a `project`.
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
    /// True while VMs have placeholders for the hosts that they name.
    pub(super) has_unresolved_hosts: bool,
    /// Reference for each placeholder that a VM has as its image.
    pub(super) references: BTreeMap<ImageName, Reference>,
    /// Local file for each placeholder among the config files of a VM.
    local_files: BTreeMap<ConfigSource, LocalFile>,
    /// Content of those files, if they were read.
    local_texts: BTreeMap<ConfigSource, String>,
    /// The Compose project from which the VMs come. Its services have the order of `vms`.
    pub(super) stack: Option<Stack>,
    /// Number of tabs that were replaced at the start of each line.
    tabs: Vec<usize>,
    /// Content of the file, for a second reading with the names of the hosts.
    text: String,
}

/// Content of a file before it is parsed.
pub(super) struct FileText {
    /// Name of the file in messages.
    pub(super) name: String,
    pub(super) text: String,
    /// Absolute path of the file. `None` for a stream.
    pub(super) path: Option<PathBuf>,
}

impl FileText {
    pub(super) fn of_path(path: &Path) -> anyhow::Result<Self> {
        let name = path.display().to_string();
        let opened = path
            .canonicalize()
            .or_else(|_| std::path::absolute(path))
            .and_then(|whole| Ok((File::open(path)?, whole)));
        let (file, whole) =
            opened.map_err(|error| Failure::input(format!("open {name}: {error}")))?;
        let mut read = Self::of_stream(&name, &file)?;

        // A pipe, as in `-f <(command)`, has the same path for every content.
        if file.metadata().is_ok_and(|metadata| metadata.is_file()) && !whole.starts_with("/dev") {
            read.path = Some(whole);
        }
        Ok(read)
    }

    /// Reads a file that has no path. Errors call it `name`.
    pub(super) fn of_stream(name: &str, content: impl Read) -> anyhow::Result<Self> {
        Ok(Self {
            name: name.to_owned(),
            text: read_text(content, name)?,
            path: None,
        })
    }
}

/// Returns true if the plan for a file needs the names of the hosts.
pub fn names_hosts(file: &ClusterFile) -> bool {
    let mut services = file.stack.iter().flat_map(|stack| &stack.services);
    services.any(Service::names_hosts)
        || file.has_unresolved_hosts
        || !file.pools.is_empty()
        || !file.devices.is_empty()
}

impl ClusterFile {
    /// Reads a file, and blocks meanwhile. Unless the file has a `project`, its absolute path marks the VMs that it
    /// creates.
    ///
    /// # Errors
    /// Fails if the file cannot be read or has a mistake. The error names line and column.
    pub fn read(path: impl AsRef<Path>) -> Result<Self, Error> {
        FileText::of_path(path.as_ref())
            .and_then(Self::of_text)
            .map_err(Error::new)
    }

    /// Reads the content of a file. Errors call the file `name`. Pruning needs a `project` in such a file.
    ///
    /// # Errors
    /// Fails if the content has a mistake. The error names line and column.
    pub fn parse(name: &str, text: &str) -> Result<Self, Error> {
        Self::decode(name, text, None).map_err(Error::new)
    }

    /// Reads the VMs again, now that the names of the hosts are known.
    pub(super) fn resolve_hosts(&mut self, hosts: &Arc<Directory>) -> anyhow::Result<()> {
        self.vms = Self::decode(&self.name, &self.text, Some(hosts))?.vms;
        self.has_unresolved_hosts = false;
        Ok(())
    }

    /// Gives the names of VMs, volumes and policies their project, so that they compare with those of the cluster.
    pub(super) fn qualify(&mut self, home: &ProjectName) -> anyhow::Result<()> {
        for policy in self.policies.iter_mut().map(|policy| &mut policy.value) {
            policy.name = policy.name.in_project(home);
        }
        for volume in self.volumes.iter_mut().map(|volume| &mut volume.value) {
            volume.name = volume.name.in_project(home);
        }
        for vm in self.vms.iter_mut().map(|vm| &mut vm.value) {
            vm.name = vm.name.in_project(home);
            for volume in &mut vm.volumes {
                *volume = volume.in_project(&vm.name.project_name());
            }
        }
        self.check_names()
    }

    /// Returns a file without entries.
    fn named(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            folder: PathBuf::from("."),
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
            has_unresolved_hosts: false,
            references: BTreeMap::new(),
            local_files: BTreeMap::new(),
            local_texts: BTreeMap::new(),
            stack: None,
            tabs: Vec::new(),
            text: String::new(),
        }
    }

    /// Parses a file, and reads the local files that it names. Its absolute path marks its VMs, unless it has a
    /// `project`.
    pub(super) fn of_text(read: FileText) -> anyhow::Result<Self> {
        let mut source = Self::decode(&read.name, &read.text, None)?;
        if let Some(whole) = &read.path {
            source.folder = whole.parent().unwrap_or(whole).to_owned();
            source.project.get_or_insert_with(|| project_of(whole));
        }
        for (placeholder, file) in &source.local_files {
            let text = file
                .read(&source.folder)
                .with_context(|| read.name.clone())?;
            source.local_texts.insert(placeholder.clone(), text);
        }
        Ok(source)
    }

    /// Returns the file for the translation of a Compose project.
    pub(super) fn of_stack(name: &str, folder: PathBuf, stack: Stack) -> Self {
        let definitions = stack
            .services
            .iter()
            .map(|service| service.definition.clone());
        Self {
            folder,
            project: Some(format!("compose:{}", stack.name)),
            vms: definitions
                .map(|vm| Spanned::new(vm, Location::UNKNOWN, Location::UNKNOWN))
                .collect(),
            lists_vms: true,
            stack: Some(stack),
            ..Self::named(name)
        }
    }

    /// Turns the placeholders of local files into inline files.
    pub(super) fn inline_local_files(&mut self) -> anyhow::Result<()> {
        for index in 0..self.vms.len() {
            let first_boot = &mut self.vms[index].value.first_boot;
            let local = first_boot
                .files
                .extract_if(.., |source| self.local_files.contains_key(source));
            for source in Vec::from_iter(local) {
                let path = &source.path;
                let problem = match self.local_texts.get(&source) {
                    // A program may parse the text of a user who must not read the program's files.
                    None => format!("{path} names a local file, which needs `ClusterFile::read`"),
                    Some(text) => {
                        match first_boot.inline_files.insert(path.clone(), text.clone()) {
                            Some(_) => format!("a second file has the path {path}"),
                            None => continue,
                        }
                    }
                };
                bail!(Failure::input(format!(
                    "{}: {problem}",
                    self.position_of_vm(index)
                )));
            }
        }
        Ok(())
    }

    /// Returns the service of a Compose project from which the VM with this index comes.
    pub(super) fn service(&self, index: usize) -> Option<&Service> {
        self.stack.as_ref()?.services.get(index)
    }

    pub(super) fn position_of_vm(&self, index: usize) -> String {
        match self.service(index) {
            Some(service) => service.position.clone(),
            None => self.position(self.vms[index].referenced),
        }
    }

    pub(super) fn position_of_volume(&self, volume: &Spanned<VolumeDefinition>) -> String {
        let mut translated = self.stack.iter().flat_map(|stack| &stack.volumes);
        match translated.find(|other| other.name == volume.value.name.base()) {
            Some(translated) => translated.position.clone(),
            None => self.position(volume.referenced),
        }
    }

    fn decode(name: &str, original: &str, hosts: Option<&Arc<Directory>>) -> anyhow::Result<Self> {
        let (text, tabs) = normalized(original);
        let mut source = Self {
            tabs,
            text: original.to_owned(),
            ..Self::named(name)
        };
        if text
            .lines()
            .map(str::trim)
            .all(|line| line.is_empty() || line.starts_with('#') || line == "---")
        {
            bail!(
                Failure::input(format!("{} is empty", source.name))
                    .next_step("`vms: []` describes no VMs")
            );
        }

        let text = yaml::with_empty_collections(&text).map_err(|tag| source.tag_error(&tag))?;
        let (documents, placeholders) = names::with_directory(hosts, || {
            serde_saphyr::from_multiple_with_options(&text, options_for(&text))
        });
        source.has_unresolved_hosts = placeholders.has_host;
        source.references = placeholders.references;
        source.local_files = placeholders.local_files;
        let documents = documents.map_err(|error| source.syntax_error(&error, &text))?;
        source.add_documents(documents)?;
        source.check_scripts(&text)?;
        source.check_names()?;
        Ok(source)
    }

    fn check_names(&self) -> anyhow::Result<()> {
        self.check_unique("project", &self.projects, |project| project.name.as_str())?;
        self.check_unique("policy", &self.policies, |policy| policy.name.as_str())?;
        self.check_unique("image", &self.images, |image| image.name.as_str())?;
        self.check_unique("network", &self.networks, |lan| lan.name.as_str())?;
        self.check_unique("volume", &self.volumes, |volume| volume.name.as_str())?;

        let mut granted = BTreeSet::new();
        for Spanned {
            value, referenced, ..
        } in &self.grants
        {
            if !granted.insert((value.client, &value.project)) {
                let place = self.position(*referenced);
                bail!(Failure::input(format!(
                    "{place}: a second grant is for the same key and project"
                )));
            }
        }

        self.check_unique("VM", &self.vms, |vm| vm.name.as_str())
    }

    /// Joins the lists of all documents of the file.
    fn add_documents(&mut self, documents: Vec<Document>) -> anyhow::Result<()> {
        if documents.iter().all(Document::is_empty) {
            let failure = Failure::input(format!("{}:1:1: missing field `vms`", self.name));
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
            bail!(Failure::new(FailureKind::Conflict, text));
        }
        if self
            .project
            .as_ref()
            .is_some_and(|earlier| *earlier != project.value)
        {
            let failure =
                Failure::input(format!("{place}: an earlier document has another project"));
            bail!(failure.next_step("put each project into a file of its own"));
        }
        self.project = Some(project.value);
        Ok(())
    }

    /// Refuses user data whose lines YAML has joined into one. User data begins with a comment such as `#cloud-config`,
    /// so the guest would ignore the whole joined line.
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
        bail!(Failure::input(text).next_step("write `|` in place of `>`; nothing was changed"))
    }

    /// Returns a position as compilers write it, so that editors can go there.
    pub(super) fn position(&self, at: Location) -> String {
        let tabs = (at.line() as usize)
            .checked_sub(1)
            .and_then(|index| self.tabs.get(index))
            .copied()
            .unwrap_or(0);
        // The parser has seen `TAB` in place of each leading tab, so its column is too high.
        let column = at
            .column()
            .saturating_sub((tabs * (TAB.len() - 1)) as u64)
            .max(1);
        format!("{}:{}:{column}", self.name, at.line())
    }

    fn tag_error(&self, UnknownTag { name, line }: &UnknownTag) -> Failure {
        let name = clean(&plain_reason(name));
        Failure::input(format!("{}:{line}: the tag {name} is unknown", self.name)).next_step(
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
        let reason = clean(&plain_reason(&reason));

        let line = error
            .location()
            .and_then(|at| text.lines().nth((at.line() as usize).checked_sub(1)?));
        let advice = line
            .and_then(advice_for)
            .map(str::to_owned)
            .or_else(|| advice_on_indentation(text));
        let advice = advice.as_deref().unwrap_or("correct the file");
        Failure::input(format!("{place}: {reason}"))
            .next_step(format!("{advice}; nothing was changed"))
    }

    fn check_unique<Entry>(
        &self,
        what: &str,
        entries: &[Spanned<Entry>],
        name_of: fn(&Entry) -> &str,
    ) -> anyhow::Result<()> {
        let mut seen = BTreeSet::new();
        for entry in entries {
            let name = name_of(&entry.value);
            ensure!(
                seen.insert(name),
                Failure::input(format!(
                    "{}: a second {what} is named {name}",
                    self.position(entry.referenced)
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

pub(super) fn options_for(text: &str) -> serde_saphyr::Options {
    let alias_values_max = (ALIAS_VALUES_MIN + ALIAS_VALUES_PER_BYTE * text.len()).min(VALUES_MAX);
    serde_saphyr::options! {
        with_snippet: false,
        // Templates often quote each value, as in `vcpus: "2"`.
        coerce_quoted_scalars: true,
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
    read.map_err(|error| Failure::input(format!("read {name}: {error}")))?;
    if bytes.len() > FILE_BYTES_MAX {
        bail!(
            Failure::input(format!(
                "{name} is larger than {} MiB",
                FILE_BYTES_MAX >> 20
            ))
            .next_step("split it")
        );
    }
    let Some(text) = decode_text(&bytes) else {
        let failure = Failure::input(format!("{name} is not text in UTF-8, UTF-16 or Latin-1"));
        bail!(failure.next_step("save it as UTF-8"));
    };
    Ok(text)
}

/// Ends each line with `\n`, and replaces the tabs with which lines begin, which YAML forbids. Returns the number of
/// tabs for each line, too.
pub(super) fn normalized(text: &str) -> (String, Vec<usize>) {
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

/// Returns a path as the value of a label. A path that is too long, or is not plain text, is replaced by its hash.
fn project_of(path: &Path) -> String {
    if let Some(text) = path.to_str()
        && text.chars().count() <= LABEL_VALUE_CHARS_MAX
        && !text.contains(char::is_control)
    {
        return text.to_owned();
    }
    blake3::hash(path.as_os_str().as_encoded_bytes()).to_string()
}

#[cfg(test)]
mod tests;
