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
use blixard_runtime::text::decode_text;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_saphyr::{Location, Spanned};

use super::super::backup::AttachmentEntry;
use super::super::host_entries::{DeviceEntry, PoolEntry};
use super::document::{Document, GrantEntry, line_of_folded_script};
use super::names;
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
        // A file without the list would make `--prune` delete all its VMs.
        if documents.iter().all(|document| document.vms.is_none()) {
            let failure = Failure::usage(format!("{}:1:1: missing field `vms`", self.name));
            bail!(failure.next_step("`vms: []` describes no VMs"));
        }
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
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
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
    serde_json::to_string_pretty(&schema).expect("a schema is JSON") + "\n"
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn vms(text: &str) -> Vec<VmDefinition> {
        Source::parse("c.yaml", text)
            .unwrap()
            .vms
            .into_iter()
            .map(|vm| vm.value)
            .collect()
    }

    #[test]
    fn a_file_may_be_written_in_many_ways() {
        let plain = "vms:\n  - name: web\n    image: tiny\n    memory: 2G\n    firmware: uefi\n    labels: {v: '1.10'}\n    \
                     network_cards:\n      - publish: ['22:22/tcp']\n    first_boot:\n      user_data: |\n        #!/bin/sh\n";
        let expected = vms(plain);
        assert_eq!(
            (expected[0].memory.0, expected[0].labels["v"].as_str()),
            (2048, "1.10")
        );
        for other in [
            plain.replace('\n', "\r\n"),
            format!("# VMs\n{plain}")
                .replace("    ", "\t\t")
                .replace('\n', "\r"),
            plain.replace("    ", "\t\t").replace("\n  -", "\n\t-"),
            plain
                .replace("2G", "2048 MiB")
                .replace("uefi", "UEFI")
                .replace("'1.10'", "1.10"),
            plain.replace("'22:22/tcp'", "22:22"),
            plain.replace("/tcp", "/TCP")
                + "    vcpus: 1\n    restart: On-Failure\n    screen: no\n",
            format!("---\n# VMs\n{plain}...\n"),
            serde_json::json!({ "vms": expected }).to_string(),
        ] {
            assert_eq!(vms(&other), expected, "{other}");
        }

        let shared = vms("vms:\n- &web {name: a, image: tiny, vcpus: 2}\n- <<: *web\n  name: b\n");
        assert_eq!((shared[1].name.as_str(), shared[1].vcpus), ("b", 2));
    }

    #[test]
    fn a_file_may_have_extensions_and_several_documents() {
        let names = |text: &str| {
            Vec::from_iter(
                vms(text)
                    .iter()
                    .map(|vm| format!("{} {}", vm.name, vm.vcpus)),
            )
        };
        let extended = "x-small: &small {image: tiny, vcpus: 2}\nvms:\n- {<<: *small, name: a}\n";
        assert_eq!(names(extended), ["a 2"]);
        assert_eq!(names(&format!("{extended}---\n")), ["a 2"]);
        let several = format!("project: p\n---\n{extended}---\nvms: [{{name: b, image: tiny}}]\n");
        assert_eq!(names(&several), ["a 2", "b 1"]);

        let script = "vms:\n- name: a\n  image: tiny\n  first_boot:\n    user_data: >\n      #cloud-config\n      hostname: a\n";
        let shared = "x-data: &data >-\n  #!/bin/sh\n  reboot\nvms: [{name: a, image: tiny, first_boot: {user_data: *data}}]";
        for (text, expected) in [
            (script, "c.yaml:6: `>` joins the lines"),
            (shared, "c.yaml:2: `>` joins the lines"),
            (
                &format!("{extended}---\n{extended}"),
                "c.yaml:7:3: a second VM is named a",
            ),
            (
                &format!("{several}project: q"),
                "c.yaml:8:10: an earlier document has another project",
            ),
            (
                &format!("vms: []\nproject: {}", "p".repeat(1 << 20)),
                "c.yaml:2:10: a project has at most",
            ),
            ("vms: []\n---\nvm: []", "c.yaml:3:1: unknown field `vm`"),
            ("x-vms: []", "c.yaml:1:1: missing field `vms`"),
        ] {
            let refusal = Source::parse("c.yaml", text).unwrap_err().to_string();
            assert!(
                refusal.starts_with(expected) && refusal.len() < 200,
                "{refusal:.300}"
            );
        }
        let described = format!(
            "{}  description: >\n    #1 of\n    two\n",
            script.replace('>', "|")
        );
        assert_eq!(vms(&described)[0].description.trim(), "#1 of two");
    }

    #[test]
    fn errors_name_line_and_column_and_show_no_other_line() {
        let start = "vms:\n- first_boot: {user_data: hunter2}\n  name: web\n  image: tiny\n";
        for (rest, expected) in [
            (
                "  memory: 2048\n",
                "c.yaml:5:11: \"2048\" is not a size: expected a number with a unit",
            ),
            ("\tmemory: lots\n", "c.yaml:5:10: \"lots\" is not a size"),
            ("  Memory: 2G\n", "c.yaml:5:3: unknown field `Memory`"),
            ("  vcpus: many\n", "c.yaml:5:10: expected a whole number"),
            ("  vcpus: 2.0\n", "c.yaml:5:10: expected a whole number"),
            (
                "- db\n",
                "c.yaml:5:3: expected entries of the form `key: value`",
            ),
            ("  name: db\n", "c.yaml:5:3: duplicate"),
            (
                "  network_cards:\n  - publish:\n    - 80:80\n    - http\n",
                "c.yaml:8:7: \"http\" is not a published port",
            ),
            (
                "- name: DB\n  image: tiny\n",
                "c.yaml:5:9: \"DB\" is not a vm name",
            ),
            (
                "- name: web\n  image: tiny\n",
                "c.yaml:5:3: a second VM is named web",
            ),
            ("- name: db\n", "missing field `image`"),
            ("  labels: [\n", "c.yaml:"),
            ("---\nvms: [\n", "c.yaml:"),
        ] {
            let error = Source::parse("c.yaml", &format!("{start}{rest}"))
                .unwrap_err()
                .to_string();
            assert!(
                error.contains(expected) && !error.contains("hunter2"),
                "{rest}: {error}"
            );
        }
        // A failed `blixard export > FILE` leaves such a file, with which `--prune` would delete all.
        for empty in ["", "# VMs\n---\n", "project: shop\n", "vms:\n"] {
            assert!(Source::parse("c.yaml", empty).is_err(), "{empty:?}");
        }
    }

    #[test]
    fn mistakes_that_are_hard_to_see_get_advice() {
        for (text, advice) in [
            ("project:\u{a0}shop\nvms: []\n", "no-break spaces"),
            (
                "vms:\n- name: web\n\u{a0}\u{a0}image: tiny\n",
                "no-break spaces that indent line 3",
            ),
            (
                "vms:\n- {name: \u{201c}web\u{201d}, image: tiny}\n",
                "curly quotes",
            ),
            ("```yaml\nvms: []\n```\n", "Markdown"),
            ("// VMs\n{\"vms\": []}\n", "comments with `#`"),
        ] {
            let error = Source::parse("c.yaml", text).unwrap_err();
            assert!(
                crate::failure::next_step_of(&error)
                    .unwrap()
                    .contains(advice),
                "{text:?}: {error}"
            );
        }
    }

    #[test]
    fn any_text_is_exported_so_that_it_is_read_back() {
        let texts = [
            "yes",
            "1.10",
            "~",
            "",
            " a ",
            "a: b # c",
            "a\r\nb\r\n",
            "\ta\n\n\n",
            " a\nb",
            "a \n",
            "\u{1b}\u{85}\u{2028}\0",
        ];
        for text in texts
            .into_iter()
            .map(str::to_owned)
            .chain(["long ".repeat(100)])
        {
            let mut vm = VmDefinition::new("007".parse().unwrap(), "1e3".parse().unwrap());
            vm.first_boot.user_data = Some(text.clone());
            vm.labels.insert(text.clone(), text.clone());
            let content = Plain {
                projects: Vec::new(),
                grants: Vec::new(),
                sso: Vec::new(),
                policies: Vec::new(),
                pools: Vec::new(),
                devices: Vec::new(),
                attachments: Vec::new(),
                project: None,
                images: None,
                networks: None,
                volumes: None,
                vms: vec![vm],
            };
            assert_eq!(vms(&encode(&content).unwrap()), content.vms, "{text:?}");
        }
    }

    #[test]
    fn aliases_cannot_multiply_a_file() {
        let keys = format!("[{}]", vec!["k"; 3000].join(","));
        let vms: String = (0..3000)
            .map(|n| format!("- {{name: v{n}, image: i, first_boot: {{ssh_keys: *keys}}}}\n"))
            .collect();
        let text =
            format!("vms:\n- {{name: a, image: i, first_boot: {{ssh_keys: &keys {keys}}}}}\n{vms}");
        assert!(Source::parse("c.yaml", &text).is_err());
    }

    #[test]
    fn many_vms_may_share_a_long_definition() {
        let labels: String = (0..60).map(|n| format!("k{n}: v, ")).collect();
        let others: String = (0..300)
            .map(|n| format!("- {{<<: *a, name: v{n}}}\n"))
            .collect();
        assert_eq!(
            vms(&format!(
                "vms:\n- &a {{name: a, image: i, labels: {{{labels}}}}}\n{others}"
            ))
            .len(),
            301
        );
    }

    #[test]
    fn oversized_content_is_refused_with_its_position_and_a_short_reason() {
        // Each entry merges the one before it nine times, so the last one has more than 100,000 values.
        let entry = |n: usize| {
            format!(
                "- &a{n} {{<<: [{}], name: v{n}}}\n",
                format!("*a{},", n - 1).repeat(9)
            )
        };
        let nested_aliases = format!(
            "vms:\n- &a0 {{name: a, image: i}}\n{}",
            (1..=5).map(entry).collect::<String>()
        );
        for (text, position) in [
            (nested_aliases, "c.yaml:"),
            ("vms: &a [*a]\n".to_owned(), "c.yaml:1:10: "),
            (format!("vms:\n- {}", "{<<: ".repeat(10_000)), "c.yaml:2:"),
            (format!("vms:\n- {}x\n", "? ".repeat(10_000)), "c.yaml:2:"),
            (format!("vms: {}", "[".repeat(10_000)), "c.yaml:1:"),
            (
                format!("vms:\n- ? {}\n  : 1\n", "x".repeat(10_000)),
                "c.yaml:2:5: unknown field",
            ),
        ] {
            let error = Source::parse("c.yaml", &text)
                .map(drop)
                .unwrap_err()
                .to_string();
            let has_line = error["c.yaml:".len()..].starts_with(|c: char| c.is_ascii_digit());
            assert!(
                error.starts_with(position) && has_line && error.len() < 2 * REASON_CHARS_MAX,
                "{error}"
            );
        }

        let endless = read_text(std::io::repeat(b'#'), "c.yaml")
            .map(drop)
            .unwrap_err();
        assert_eq!(endless.to_string(), "c.yaml is larger than 32 MiB");
    }
}
