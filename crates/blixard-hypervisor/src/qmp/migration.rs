//! Commands that send a guest to a descriptor, or read one from it.

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::message::commands;

/// Name that QEMU gets for the descriptor of the migration stream, and the URI that refers to that name.
pub(crate) const STREAM_NAME: &str = "migration";
pub(crate) const STREAM_URI: &str = "fd:migration";
/// Bandwidth limit of a migration: in effect none. QEMU's default is 128 MiB/s.
const BYTES_PER_S_MAX: u64 = 1 << 40;
/// Percentage by which QEMU slows a guest down whenever its memory changes too fast.
const THROTTLE_STEP: u8 = 30;

commands! {
    SetCapabilities "migrate-set-capabilities" { capabilities: Vec<Capability> } -> IgnoredAny;
    /// The limit of the downtime is in milliseconds.
    SetParameters "migrate-set-parameters" {
        max_bandwidth: u64, downtime_limit: u64, cpu_throttle_initial: u8, cpu_throttle_increment: u8
    } -> IgnoredAny;
    Migrate "migrate" { uri: &'static str } -> IgnoredAny;
    MigrateIncoming "migrate-incoming" { uri: &'static str } -> IgnoredAny;
    MigrateContinue "migrate-continue" { state: &'static str } -> IgnoredAny;
    /// Does nothing without a migration. QEMU resumes a guest that the migration has paused.
    MigrateCancel "migrate_cancel" {} -> IgnoredAny;
    QueryMigrate "query-migrate" {} -> MigrationInfo;
    /// Begins to estimate the rate at which the guest changes its memory, over some seconds.
    CalcDirtyRate "calc-dirty-rate" { calc_time: u8 } -> IgnoredAny;
    QueryDirtyRate "query-dirty-rate" {} -> DirtyRate;
    /// Tells the switches of a LAN where the guest's cards are. Times are in milliseconds.
    AnnounceSelf "announce-self" { initial: u32, max: u32, rounds: u32, step: u32 } -> IgnoredAny;
    QueryVersion "query-version" {} -> Version;
    QueryCpuDefinitions "query-cpu-definitions" {} -> Vec<CpuDefinition>;
    /// Lists the properties of a model. The kind `static` has one name for each feature.
    ExpandCpuModel "query-cpu-model-expansion" { #[serde(rename = "type")] kind: &'static str, model: ModelName } -> Expansion;
}

#[derive(Serialize)]
pub(crate) struct Capability {
    capability: &'static str,
    state: bool,
}

impl SetCapabilities {
    /// Turns events on. `is_live` slows a busy guest down, and waits for [`MigrateContinue`] once it is paused.
    pub(crate) fn new(is_live: bool) -> Self {
        let all = [
            ("events", true),
            ("pause-before-switchover", is_live),
            ("auto-converge", is_live),
        ];
        Self {
            capabilities: all
                .map(|(capability, state)| Capability { capability, state })
                .into(),
        }
    }
}

impl SetParameters {
    pub(crate) fn new(downtime_limit: u64) -> Self {
        let cpu_throttle_initial = THROTTLE_STEP;
        let cpu_throttle_increment = THROTTLE_STEP;
        Self {
            max_bandwidth: BYTES_PER_S_MAX,
            downtime_limit,
            cpu_throttle_initial,
            cpu_throttle_increment,
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(crate) struct MigrationInfo {
    pub(crate) status: String,
    pub(crate) error_desc: Option<String>,
    /// Milliseconds from the pause of the guest to the end of the stream.
    pub(crate) downtime: u64,
    pub(crate) cpu_throttle_percentage: u64,
    pub(crate) ram: RamInfo,
}

/// Sizes in bytes.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(crate) struct RamInfo {
    pub(crate) transferred: u64,
    pub(crate) remaining: u64,
    pub(crate) total: u64,
    pub(crate) dirty_sync_count: u64,
    pub(crate) dirty_pages_rate: u64,
    pub(crate) page_size: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct DirtyRate {
    /// MiB per second, once it is known.
    pub(crate) dirty_rate: Option<u64>,
}

#[derive(Deserialize)]
pub(crate) struct Version {
    qemu: VersionNumbers,
}

#[derive(Deserialize)]
struct VersionNumbers {
    major: u32,
    minor: u32,
}

impl Version {
    pub(crate) fn series(&self) -> String {
        format!("{}.{}", self.qemu.major, self.qemu.minor)
    }

    /// Returns true from this major and minor version on.
    pub(crate) fn is_at_least(&self, version: (u32, u32)) -> bool {
        (self.qemu.major, self.qemu.minor) >= version
    }

    /// Returns true from QEMU 11.0 on. With io_uring, 7.2 and 10.0 may never continue a request that was completed in
    /// part, and the guest then hangs. Before 7.1, QEMU continues it at the wrong position.
    pub(crate) fn has_sound_io_uring(&self) -> bool {
        self.qemu.major >= 11
    }

    /// Returns true if a disk with an I/O thread can be exported by NBD. QEMU before 9.0 closes the client in that
    /// thread, and aborts. Only a crash would show this, so the version decides.
    pub(crate) fn can_export_with_io_thread(&self) -> bool {
        self.qemu.major >= 9
    }

    /// Returns true before QEMU 9.0. In memory whose size is a multiple of 256 KiB, a migration then misses those
    /// writes of an emulated CPU that go through an old entry of its TLB.
    pub(crate) fn misses_emulated_writes(&self) -> bool {
        self.qemu.major < 9
    }

    /// Returns true before QEMU 7.2. With 5.2, an emulated Linux 6.12 dies while it unpacks itself, unless its CPU
    /// lacks BMI2. The versions between these two were not tried.
    pub(crate) fn has_faulty_bmi2(&self) -> bool {
        (self.qemu.major, self.qemu.minor) < (7, 2)
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct CpuDefinition {
    pub(crate) name: String,
    /// Versioned name of the model, if `name` has no version.
    pub(crate) alias_of: Option<String>,
    #[serde(default)]
    pub(crate) migration_safe: bool,
    #[serde(default)]
    pub(crate) unavailable_features: Vec<IgnoredAny>,
}

#[derive(Serialize)]
pub(crate) struct ModelName {
    pub(crate) name: &'static str,
}

#[derive(Deserialize)]
pub(crate) struct Expansion {
    pub(crate) model: ExpandedModel,
}

#[derive(Deserialize)]
pub(crate) struct ExpandedModel {
    /// A boolean for each feature, beside other properties.
    pub(crate) props: serde_json::Map<String, serde_json::Value>,
}
