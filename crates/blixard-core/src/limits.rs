//! Limits on external input, and the checks that enforce them.
//!
//! Every node keeps the whole state in memory, and every snapshot contains all of it, so each part of the state is
//! bounded. Each limit is far above the needs of a healthy cluster and far below what would harm one.

use std::collections::BTreeMap;

use crate::cluster::ClusterRefusal;
use crate::cluster::{COPIES_MAX, Client, Node, Settings, Token, VOTERS_ALLOWED};
use crate::event::OBJECT_CHARS_MAX;
use crate::image::ImageRefusal;
use crate::image::{INDEX_BYTES_MAX, Image, Manifest, Part, PrefetchReason};
use crate::value_refusal::ValueRefusal;
use crate::{AuditOperation, Rejection, UnixMs};

pub use crate::document::{DOCUMENT_KEY_BYTES_MAX, GUEST_PATH_BYTES_MAX};
pub use crate::names::{LABEL_KEY_PATTERN, LINE_PATTERN, TEXT_PATTERN};
pub use crate::vm::{SEED_BYTES_MAX, SSH_KEYS_MAX};

/// Answers kept for retried requests. A client retries for seconds; 1024 requests span minutes even on a busy cluster.
pub const ANSWERED_MAX: usize = 1024;
/// Variables that a VM adds to those of its container.
pub const VARIABLES_MAX: usize = 1000;
/// Bytes of those variables and of the workload's arguments together.
pub const WORKLOAD_BYTES_MAX: usize = 64 << 10;
/// Members of a cluster. The scheduler examines every node for every vm it places.
pub const NODES_MAX: usize = 1000;
/// Remembered keys of removed nodes. A node whose key is forgotten still needs a ticket to come back.
pub const REMOVED_MAX: usize = 1024;
/// Recoveries whose position in the log the state remembers. A node that was away for more recoveries has to join anew.
pub const RECOVERIES_MAX: usize = 64;
/// Join tokens: more than a user can tell apart in a list.
pub const TOKENS_MAX: usize = 256;
/// Clients: one per user and device.
pub const CLIENTS_MAX: usize = 1024;
/// Keys whose grants expire, or are limited to one project. Each login from a browser or a CI job adds such a key for
/// some hours.
pub const LIMITED_KEYS_MAX: usize = 16_384;
/// Such keys of one user or CI job. A further login ends the oldest.
pub const KEYS_PER_IDENTITY_MAX: usize = 256;
/// Grants of one key.
pub const GRANTS_PER_KEY_MAX: usize = 64;
/// Projects.
pub const PROJECTS_MAX: usize = 10_000;
/// Rules of single sign-on. A login compares its claims with each.
pub const SIGN_ON_RULES_MAX: usize = 4096;
/// Length of each value of an identity provider or a rule, in bytes.
pub const SIGN_ON_TEXT_BYTES_MAX: usize = 512;
/// Longest time for which a login holds, in seconds: 30 days.
pub const SIGN_ON_TTL_S_MAX: u64 = 30 * 24 * 60 * 60;
/// Images in the catalog.
pub const IMAGES_MAX: usize = 10_000;
/// Byte ranges in the record of a boot. A booting guest reads a disk in about a hundred places. With this limit, the
/// records of all images take at most some 25 MiB of a snapshot.
pub const BOOT_RANGES_MAX: usize = 256;
/// Bytes read by a recorded boot. A desktop guest reads less than half of this until a user can log in.
pub const BOOT_BYTES_MAX: u64 = 256 << 20;
/// Vms. At a few hundred bytes each, a snapshot stays below a hundred megabytes.
pub const VMS_MAX: usize = 100_000;

/// Events kept: days of a quiet cluster, and some 100 KiB of every snapshot.
pub const EVENTS_MAX: usize = 1000;
/// Length of the reason in an event, in bytes: the first line or two of the report.
pub const EVENT_REASON_BYTES_MAX: usize = 256;
/// Guests that a starting node reports as still running. More would only evict each other from the events.
pub const ADOPTED_MAX: usize = EVENTS_MAX / 2;

/// Recipients of notifications. The leader sends to all of them at once.
pub const RECIPIENTS_MAX: usize = 32;
/// Length of a recipient's URL, in bytes.
pub const RECIPIENT_URL_BYTES_MAX: usize = 2048;
/// Notifications that wait for a recipient. A further one replaces the oldest.
pub const NOTIFICATIONS_MAX: usize = 1000;

/// Snapshots of one VM, and of all VMs together. Each takes about 200 bytes of the state.
pub const SNAPSHOTS_PER_VM_MAX: usize = 64;
/// Snapshots that one schedule keeps. The rest of `SNAPSHOTS_PER_VM_MAX` is left for users, and for the schedule's next
/// snapshot.
pub const SCHEDULED_SNAPSHOTS_MAX: usize = 48;
/// Policies of one project. Each lookup of a VM's settings compares the VM's labels with all of these policies.
pub const POLICIES_PER_PROJECT_MAX: usize = 64;
/// Policies of all projects.
pub const POLICIES_MAX: usize = 10_000;
/// See [`SNAPSHOTS_PER_VM_MAX`].
pub const SNAPSHOTS_MAX: usize = 100_000;
/// Snapshots and backups that one guest has attached. Each takes memory of its node for a cache.
pub(crate) const ATTACHMENTS_PER_VM_MAX: usize = 4;
/// Failovers of one VM whose last writes wait to become a snapshot. The files of further ones stay as they are.
pub const SALVAGES_PER_VM_MAX: usize = 8;
/// Length of a lease, in milliseconds. A failover may have to wait as long.
pub const LEASE_MS_MAX: u64 = 600_000;
/// Jobs that wait for one VM.
pub const JOBS_PER_VM_MAX: usize = 8;
/// Results of jobs that are kept for one VM, so that each client that waits finds its own.
pub const ENDED_JOBS_MAX: usize = JOBS_PER_VM_MAX;
/// Ended operations that are kept for one VM. Each takes about 300 bytes of the state.
pub const ENDED_OPERATIONS_PER_VM_MAX: usize = 16;
/// The same for all VMs together. A VM of a cluster with more than 2,000 keeps fewer, but at least two.
pub const ENDED_OPERATIONS_MAX: usize = 32_000;
/// Ended operations that are kept apart from those of VMs.
pub const ENDED_OTHER_OPERATIONS_MAX: usize = 256;
/// Length of the URL or checksum of a download.
pub const URL_BYTES_MAX: usize = 4096;
/// Restores that import an image at the same time, and downloads.
pub const IMPORTS_MAX: usize = 16;
/// Moves of one rebalancing.
pub const REBALANCE_MOVES_MAX: usize = 1000;
/// Longest wait between two moves of a rebalancing, in milliseconds: a day.
pub const PACE_MS_MAX: u64 = 24 * 60 * 60 * 1000;
/// Pools of one host, beside its data directory.
pub const POOLS_PER_NODE_MAX: usize = 32;
/// Length of the path of a pool. The paths of its files must fit into a symbolic link on any file system.
pub const POOL_PATH_BYTES_MAX: usize = 512;
/// Disks in one report about their pools.
pub const LOCATIONS_PER_REPORT_MAX: usize = 256;
/// Named devices of one host, and those that one project may use.
pub const DEVICES_PER_NODE_MAX: usize = 64;
/// Devices of one VM. Its USB controller has a port for each.
pub const DEVICES_PER_VM_MAX: usize = 8;
/// Volumes of one VM, and of the cluster.
pub const VOLUMES_PER_VM_MAX: usize = 8;
/// See [`VOLUMES_PER_VM_MAX`].
pub const VOLUMES_MAX: usize = 10_000;
/// Replicas of one VM or volume.
pub const REPLICAS_MAX: usize = 3;
/// Targets for backups.
pub const TARGETS_MAX: usize = 64;
/// Length of each value of a target, in bytes.
pub const TARGET_TEXT_BYTES_MAX: usize = 512;

/// Direct addresses of a node: those of its interfaces, IPv4 and IPv6.
pub const ADDRESSES_MAX: usize = 16;
/// Length of a relay's URL, in bytes.
pub const RELAY_URL_BYTES_MAX: usize = 512;
/// Length of a version string, in bytes.
pub const VERSION_BYTES_MAX: usize = 64;
/// Labels of a node, and labels that a vm may require.
pub const LABELS_MAX: usize = 32;
/// Length of a label's key, in characters.
pub const LABEL_KEY_CHARS_MAX: usize = 63;
/// Length of a label's value, in characters.
pub const LABEL_VALUE_CHARS_MAX: usize = 255;
/// Overcommit in percent. More than a hundredfold is a typing mistake.
pub const OVERCOMMIT_PERCENT_MAX: u32 = 10_000;
/// Length of a client's name and of an anti-affinity group, in characters.
pub const WORD_CHARS_MAX: usize = 63;

/// Length of a vm's description, in characters.
pub const DESCRIPTION_CHARS_MAX: usize = 255;
/// Longest name of a host. Linux allows 64 bytes, which may not be UTF-8.
pub const HOST_NAME_BYTES_MAX: usize = 255;
/// Addresses of one guest in the state. A guest with containers has many more, which are of no use outside of it.
pub const GUEST_ADDRESSES_MAX: usize = 4;
/// Disks of one VM. No driver attaches more.
pub const DISKS_MAX: usize = 1;
/// Network cards of one VM. No driver attaches more.
pub const NETWORK_CARDS_MAX: usize = 8;
/// CD drives of one VM.
pub const CDS_MAX: usize = 4;
/// LANs of a cluster.
pub const LANS_MAX: usize = 256;
/// Rules that let other VMs connect to one VM.
pub const RULES_MAX: usize = 64;
/// Domains of a cluster.
pub const DOMAINS_MAX: usize = 1000;
/// CAs of a cluster.
pub const AUTHORITIES_MAX: usize = 16;
/// Domains of one VM, and grants of domains to one project.
pub const DOMAINS_PER_VM_MAX: usize = 64;
/// Size of a chain of certificates in PEM, and that of its key.
pub const CERTIFICATE_BYTES_MAX: usize = 32 << 10;
/// Published ports of one vm.
pub const PUBLISH_MAX: usize = 64;
/// Virtual processors of one vm in the state.
pub const VCPUS_MAX: u32 = 512;
/// Virtual processors that a request may ask for. No driver runs more.
pub const NEW_VCPUS_MAX: u32 = 240;
/// Lowest rate limit of transfers, in bytes per second. Below it, a slow source could not be distinguished from a
/// stalled one.
pub const BYTES_PER_S_MIN: u64 = 128 << 10;
/// Time for a proposal or a linearizable read in seconds, including the search for a leader.
pub const CONSENSUS_TIMEOUT_S: u64 = 10;
/// Least memory of a vm, in MiB. No guest boots with less.
pub const MEMORY_MIB_MIN: u64 = 16;
/// Most memory of a vm, in MiB: 64 TiB. This is beyond any host, and small enough that sums over all vms cannot
/// overflow.
pub const MEMORY_MIB_MAX: u64 = 64 << 20;
/// Largest disk of a vm, in MiB: 1 PiB, for the same reasons.
pub const DISK_MIB_MAX: u64 = 1 << 30;
/// Length of a value in a document, in bytes. Every member stores every value, and reads and writes it as a whole.
/// Larger content belongs in an image.
pub const DOCUMENT_VALUE_BYTES_MAX: u64 = 1 << 20;

/// Files of one vm with values of documents.
pub const CONFIG_FILES_MAX: usize = 32;
/// Longest time that a guest may get to shut down, in milliseconds: a day.
pub const STOP_TIMEOUT_MS_MAX: u64 = 24 * 60 * 60 * 1000;
/// Time that a guest gets to shut down unless the user chooses another, in milliseconds, as on most hosts.
pub const STOP_TIMEOUT_MS_DEFAULT: u64 = 30_000;
/// Part of the time of a stop that the VM of a container keeps for itself, to flush its disks after it has killed the
/// workload. With the default time, the workload so has Docker's 10 s.
#[doc(hidden)]
pub const CONTAINER_STOP_MARGIN_MS: u64 = 20_000;
/// Length of the reason in a report on a vm, in bytes: a few lines of the hypervisor's output.
pub const REASON_BYTES_MAX: usize = 1024;

/// Names listed in one rejection. The state stores answers, so they have to be short.
const NAMES_LISTED_MAX: usize = 5;

pub(crate) type Checked = Result<(), Rejection>;

/// Rejects one more of `what` when `count` has reached the limit.
pub(crate) fn check_limit(count: usize, limit: usize, what: &str) -> Checked {
    if count < limit {
        Ok(())
    } else {
        Err(Rejection::LimitReached {
            what: what.into(),
            limit: limit as u64,
        })
    }
}

/// Lists the first few names, and the number of the others.
pub(crate) fn listed<T: ToString>(names: impl Iterator<Item = T>) -> String {
    let mut shown: Vec<String> = Vec::new();
    let mut more = 0_usize;
    for name in names {
        if shown.len() < NAMES_LISTED_MAX {
            shown.push(name.to_string());
        } else {
            more += 1;
        }
    }
    let shown = shown.join(", ");
    if more == 0 {
        shown
    } else {
        format!("{shown} and {more} more")
    }
}

pub(crate) fn text(what: &str, value: &str, bytes_max: usize) -> Checked {
    plain(what, value, (value.len(), "bytes", bytes_max))
}

/// Checks text written by users. The limit counts characters, as users and JSON schemas do, not bytes.
pub(crate) fn word(what: &str, value: &str, chars_max: usize) -> Checked {
    plain(
        what,
        value,
        (value.chars().count(), "characters", chars_max),
    )
}

fn plain(what: &str, value: &str, (length, unit, max): (usize, &str, usize)) -> Checked {
    if value.is_empty() {
        return Err(ValueRefusal::Empty {
            what: what.to_string(),
        }
        .into());
    }
    if length > max {
        return Err(ValueRefusal::TooLong {
            what: what.to_string(),
            length,
            unit: unit.to_string(),
            max,
        }
        .into());
    }
    if value.chars().any(char::is_control) {
        return Err(ValueRefusal::HasControlCharacter {
            what: what.to_string(),
        }
        .into());
    }
    Ok(())
}

pub(crate) fn at_most(what: &str, count: usize, max: usize) -> Checked {
    if count <= max {
        Ok(())
    } else {
        Err(ValueRefusal::TooMany {
            count,
            what: what.to_string(),
            max,
        }
        .into())
    }
}

pub(crate) fn labels(labels: &BTreeMap<String, String>) -> Checked {
    at_most("labels", labels.len(), LABELS_MAX)?;
    for (key, value) in labels {
        word("a label's key", key, LABEL_KEY_CHARS_MAX)?;
        if key.contains('=') {
            return Err(ValueRefusal::LabelKeyHasEqualsSign {
                key: key.to_string(),
            }
            .into());
        }
        if !value.is_empty() {
            word(
                &format!("the value of label {key}"),
                value,
                LABEL_VALUE_CHARS_MAX,
            )?;
        }
    }
    Ok(())
}

/// Returns the schema of labels, as far as a JSON schema can express which ones are valid.
pub fn labels_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
    schemars::json_schema!({
        "type": "object",
        "maxProperties": LABELS_MAX,
        "propertyNames": { "pattern": LABEL_KEY_PATTERN, "maxLength": LABEL_KEY_CHARS_MAX },
        "additionalProperties": { "type": "string", "pattern": LINE_PATTERN, "maxLength": LABEL_VALUE_CHARS_MAX },
    })
}

pub(crate) fn settings(settings: &Settings) -> Checked {
    if !VOTERS_ALLOWED.contains(&settings.voters) {
        return Err(ClusterRefusal::VotersOutOfRange {
            voters: settings.voters,
        }
        .into());
    }
    if !(1..=COPIES_MAX).contains(&settings.copies) {
        return Err(ClusterRefusal::CopiesOutOfRange {
            copies: settings.copies,
            max: COPIES_MAX,
        }
        .into());
    }
    Ok(())
}

pub(crate) fn node(node: &Node) -> Checked {
    if node.id.0 == 0 {
        return Err(ClusterRefusal::NodeIdIsZero.into());
    }
    at_most("addresses of a node", node.addresses.len(), ADDRESSES_MAX)?;
    for address in &node.addresses {
        if address.ip().is_unspecified() || address.port() == 0 {
            return Err(ClusterRefusal::AddressIsUnreachable {
                address: address.to_string(),
            }
            .into());
        }
    }
    if let Some(url) = &node.relay_url {
        text("the relay's URL", url, RELAY_URL_BYTES_MAX)?;
    }
    labels(&node.labels)?;
    text("the version", &node.version, VERSION_BYTES_MAX)?;
    let capacity = &node.capacity;
    for (what, percent) in [
        ("processors", capacity.overcommit_vcpus_percent),
        ("memory", capacity.overcommit_memory_percent),
        ("disk", capacity.overcommit_disk_percent),
    ] {
        if percent > OVERCOMMIT_PERCENT_MAX {
            return Err(ClusterRefusal::OvercommitIsTooHigh {
                percent,
                what: what.to_string(),
                max: OVERCOMMIT_PERCENT_MAX,
            }
            .into());
        }
    }
    Ok(())
}

pub(crate) fn client(client: &Client) -> Checked {
    word("the client's name", &client.name, WORD_CHARS_MAX)
}

pub(crate) fn token(token: &Token, at: UnixMs) -> Checked {
    if token.uses_left == Some(0) {
        return Err(ClusterRefusal::TokenHasNoUses.into());
    }
    if token.expires_at.is_some_and(|expires_at| expires_at <= at) {
        return Err(ClusterRefusal::TokenHasExpired.into());
    }
    Ok(())
}

pub(crate) fn image(image: &Image) -> Checked {
    if image.id != image.manifest.id() {
        return Err(ImageRefusal::IdIsNotHash { id: image.id }.into());
    }
    manifest(&image.manifest)
}

/// Checks that a manifest can belong to an image.
///
/// # Errors
/// When a part is empty, the command line or the chunk index is too long, or the size of the disk is out of range.
pub fn manifest(manifest: &Manifest) -> Result<(), Rejection> {
    match manifest {
        Manifest::Disk(disk) => part("disk", &disk.part)?,
        Manifest::Kernel {
            kernel,
            initrd,
            root,
            cmdline,
        } => {
            part("kernel", kernel)?;
            if let Some(initrd) = initrd {
                part("initrd", initrd)?;
            }
            if let Some(root) = root {
                part("root disk", &root.part)?;
            }
            if !cmdline.is_empty() {
                text(
                    "the kernel's command line",
                    cmdline,
                    Manifest::CMDLINE_BYTES_MAX,
                )?;
            }
        }
    }
    if let Some(disk) = manifest.disk() {
        let mib = disk.virtual_bytes.div_ceil(1 << 20);
        if mib == 0 || mib > DISK_MIB_MAX {
            return Err(ImageRefusal::DiskOutOfRange {
                mib,
                max: DISK_MIB_MAX,
            }
            .into());
        }
        if let Some(chunks) = disk.chunks {
            part("chunk index", &chunks)?;
            if chunks.bytes > INDEX_BYTES_MAX {
                let bytes = chunks.bytes;
                return Err(ImageRefusal::IndexIsTooLong {
                    bytes,
                    max: INDEX_BYTES_MAX,
                }
                .into());
            }
        }
    }
    Ok(())
}

fn part(what: &str, part: &Part) -> Checked {
    if part.bytes == 0 {
        let what = what.to_owned();
        return Err(ImageRefusal::PartIsEmpty { what }.into());
    }
    Ok(())
}

pub(crate) fn stop_timeout(timeout_ms: u64) -> Checked {
    if timeout_ms <= STOP_TIMEOUT_MS_MAX {
        return Ok(());
    }
    Err(ValueRefusal::TimeoutIsTooLong {
        timeout_ms,
        max: STOP_TIMEOUT_MS_MAX,
    }
    .into())
}

/// Checks the reason for a prefetch.
pub(crate) fn prefetch_reason(reason: &PrefetchReason) -> Checked {
    match reason {
        PrefetchReason::Failing(_) => Ok(()),
        PrefetchReason::Site(site) => word("a site", site, LABEL_VALUE_CHARS_MAX),
    }
}

/// Checks a node's report of an operation that it performed for a client.
pub(crate) fn recorded_operation(operation: AuditOperation, object: &str) -> Checked {
    if !operation.is_of_one_node() {
        return Err(ClusterRefusal::NotOfOneNode {
            operation: operation.to_string(),
        }
        .into());
    }
    word("what a deed is about", object, OBJECT_CHARS_MAX)
}

pub(crate) fn reason(reason: &str) -> Checked {
    if reason.len() <= REASON_BYTES_MAX {
        return Ok(());
    }
    Err(ValueRefusal::ReasonIsTooLong {
        bytes: reason.len(),
        max: REASON_BYTES_MAX,
    }
    .into())
}
