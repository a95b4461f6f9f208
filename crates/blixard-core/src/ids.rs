//! Identifiers. Each has its own type, so that the compiler rejects one where another is meant.
//!
//! JSON and the command line show an identifier as text; the log and snapshots store its plain bytes.

use std::fmt;
use std::str::FromStr;

use data_encoding::HEXLOWER_PERMISSIVE;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Error for text that is not an identifier.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not {what}: expected {digits} hexadecimal digits")]
pub struct ParseIdError {
    what: &'static str,
    digits: usize,
    text: String,
}

macro_rules! bytes_id {
    ($(#[$doc:meta])* $name:ident, $len:literal, $what:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub [u8; $len]);

        impl $name {
            /// Returns the first ten hexadecimal digits: enough for people to tell two apart.
            pub fn short(&self) -> String {
                self.to_string().chars().take(10).collect()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&HEXLOWER_PERMISSIVE.encode(&self.0))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({})", stringify!($name), self.short())
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;
            fn from_str(text: &str) -> Result<Self, ParseIdError> {
                let refuse = || ParseIdError { what: $what, digits: $len * 2, text: text.chars().take(80).collect() };
                let bytes = HEXLOWER_PERMISSIVE.decode(text.as_bytes()).map_err(|_| refuse())?;
                bytes.try_into().map(Self).map_err(|_| refuse())
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                if serializer.is_human_readable() { serializer.collect_str(self) } else { self.0.serialize(serializer) }
            }
        }

        impl schemars::JsonSchema for $name {
            fn schema_name() -> std::borrow::Cow<'static, str> {
                stringify!($name).into()
            }

            fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
                let pattern = format!("^[0-9a-fA-F]{{{}}}$", $len * 2);
                schemars::json_schema!({ "type": "string", "pattern": pattern })
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                if deserializer.is_human_readable() {
                    String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
                } else {
                    <[u8; $len]>::deserialize(deserializer).map(Self)
                }
            }
        }
    };
}

bytes_id!(
    /// Public key of a node or a client, which is also its address on the network.
    EndpointId,
    32,
    "an endpoint id"
);
bytes_id!(
    /// Public key that identifies a cluster, generated when its first node starts.
    ClusterId,
    32,
    "a cluster id"
);
bytes_id!(
    /// BLAKE3 hash that identifies a blob.
    BlobHash,
    32,
    "a blob hash"
);
bytes_id!(
    /// BLAKE3 hash of an image's manifest. A VM pins its image by this hash.
    ImageId,
    32,
    "an image id"
);
bytes_id!(
    /// BLAKE3 hash of a ticket's secret. The state never contains the secret itself.
    SecretHash,
    32,
    "a secret's hash"
);

impl SecretHash {
    /// Hashes a secret. Nodes store and compare only the hash.
    pub fn of(secret: &[u8; 32]) -> Self {
        Self(*blake3::hash(secret).as_bytes())
    }
}

bytes_id!(
    /// Identifies a join token without revealing its secret.
    TokenId,
    8,
    "a token id"
);
bytes_id!(
    /// Identifies something that a node shares with the holders of a ticket, without revealing the ticket's secret.
    ShareId,
    8,
    "a share id"
);
bytes_id!(
    /// Identifies a VM as long as it exists. A later VM may reuse its name, but not its id.
    VmId,
    16,
    "a vm id"
);
bytes_id!(
    /// Identifies a disk that guests write to.
    DiskId,
    16,
    "a disk id"
);
bytes_id!(
    /// Identifies a snapshot or backup. Records of earlier releases also use this type for other ids, such as those of
    /// operations. `From` converts such an id to its own type.
    PointId,
    8,
    "the id of a backup or snapshot"
);
bytes_id!(
    /// Identifies an operation.
    OperationId,
    8,
    "the id of an operation"
);
bytes_id!(
    /// Identifies a rule of single sign-on. It is a hash of the rule.
    RuleId,
    8,
    "the id of a rule"
);
bytes_id!(
    /// Identifies a pool of one host. Its folder is named after it.
    PoolId,
    8,
    "the id of a pool"
);
bytes_id!(
    /// Identifies an entry of a node's trash.
    EntryId,
    8,
    "the id of an entry of the trash"
);
bytes_id!(
    /// Names the content that a replica has got. The hypervisor records all later writes under this name.
    PointMark,
    8,
    "the mark of a point"
);
bytes_id!(
    /// Identifies a branch in the history of a disk. A promotion or restore gives its own id to the branch that it begins.
    BranchId,
    8,
    "the id of a branch"
);
bytes_id!(
    /// Identifies one boot of a host.
    BootId,
    16,
    "the id of a boot"
);

/// Converts an id from and to the type that it has in released records.
macro_rules! released_as_point_id {
    ($($id:ident),*) => {$(
        impl From<PointId> for $id {
            fn from(id: PointId) -> Self {
                Self(id.0)
            }
        }

        impl From<$id> for PointId {
            fn from(id: $id) -> Self {
                Self(id.0)
            }
        }
    )*};
}
released_as_point_id!(OperationId, EntryId, PointMark, BranchId);

bytes_id!(
    /// Identifies one request of one user. A command that arrives twice under the same id is applied once.
    RequestId,
    16,
    "a request id"
);
bytes_id!(
    /// Holder of a lease: a random id for one data directory during one boot of its host.
    HolderId,
    16,
    "the id of a holder"
);
bytes_id!(
    /// Identifies an unbroken sequence of a guest's writes on their way to a replica.
    StreamId,
    8,
    "the id of a stream"
);
bytes_id!(
    /// Hash of the definition of a VM, which tells one version of it from another.
    Revision,
    16,
    "a revision"
);
bytes_id!(
    /// First half of the BLAKE3 hash of a request: its operation, its arguments and its client.
    ContentHash,
    16,
    "a content hash"
);

/// Small number that the operator gives a node (`--id 1`).
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, JsonSchema, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct NodeId(pub u64);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for NodeId {
    type Err = std::num::ParseIntError;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(Self)
    }
}

/// Wall-clock time in milliseconds since the Unix epoch, read once by the node that accepted a request.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Default,
    JsonSchema,
    Serialize,
    Deserialize,
)]
#[serde(transparent)]
pub struct UnixMs(pub u64);

impl UnixMs {
    /// Returns this time plus `ms` milliseconds, capped at the largest time.
    pub fn plus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms))
    }

    /// Returns the milliseconds from `earlier` to this time, or 0 when `earlier` is later.
    pub fn since_ms(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    pub(crate) fn time_of_day(self) -> String {
        format!(
            "{:02}:{:02}:{:02} UTC",
            self.0 / 3_600_000 % 24,
            self.0 / 60_000 % 60,
            self.0 / 1000 % 60
        )
    }
}

impl DiskId {
    /// Returns the id of a VM's own disk.
    pub fn of_vm(vm: VmId) -> Self {
        Self(vm.0)
    }

    /// Returns the id of the VM, for a disk that is known to be the own disk of one.
    pub fn owning_vm(self) -> VmId {
        VmId(self.0)
    }
}
