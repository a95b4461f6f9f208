//! Items of `blixard_core` that the items of `blixard_node` use.

use std::error::Error;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::net::IpAddr;
use std::num::ParseIntError;

use blixard_core::{
    BlobHash, ClientRole, ClusterId, ConfigSource, ConfigSourceError, Deed, Desired, DiskFormat,
    DiskPart, DocumentKey, DocumentKeyError, DocumentName, EndpointId, GuestPath, GuestPathError,
    ImageId, ImageKind, ImageName, Manifest, NameError, NodeId, ParseIdError, ParseRoleError, Part,
    Power, Protocol, PublishedPort, Rejection, Resources, RestartPolicy, SecretHash, Seed,
    Settings, ShareId, Strategy, TokenId, UnixMs, VmId, VmName,
};
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::DeserializeOwned;

newtypes! {
    BlobHash([u8; 32])
    ClusterId([u8; 32])
    EndpointId([u8; 32])
    ImageId([u8; 32])
    NodeId(u64)
    SecretHash([u8; 32])
    ShareId([u8; 8])
    TokenId([u8; 8])
    UnixMs(u64)
    VmId([u8; 16])
}

built! {
    ConfigSource { path: GuestPath, document: DocumentName, key: DocumentKey }
    Part { hash: BlobHash, bytes: u64 }
    PublishedPort { host_address: Option<IpAddr>, host_port: u16, guest_port: u16, protocol: Protocol }
    Seed { user_data: Option<String>, ssh_keys: Vec<String> }
    Settings { voters: u8, copies: u8 }
}

fields! {
    Desired { power: Power, run: u64, stop_timeout_ms: u64, deleting: bool }
    DiskPart { part: Part, format: DiskFormat, virtual_bytes: u64, chunks: Option<Part> }
    Resources { vcpus: u64, memory_mib: u64, disk_mib: u64 }
}

variants! {
    ClientRole { Viewer, Operator, Admin }
    Deed {
        FoundCluster, ChangeSettings, CreateToken, RevokeToken, AdmitNode, RemoveNode, GrantClient, RevokeClient,
        AddImage, DeleteImage, CreateVm, StartVm, StopVm, RestartVm, DeleteVm, FetchImage, PauseTransfer,
        ResumeTransfer, CancelTransfer, LimitTransfers, PinImage, UnpinImage, CreateShare, StopShare, ShareDocument,
        UnshareDocument, JoinDocument, LeaveDocument, PublishImage, WithdrawImage, TransferLeader, RecoverCluster,
    }
    DiskFormat { Raw, Qcow2 }
    ImageKind { Disk, Kernel }
    Manifest { Disk(DiskPart), Kernel { kernel: Part, initrd: Option<Part>, root: Option<DiskPart>, cmdline: String } }
    Power { On, Off }
    Protocol { Tcp, Udp }
    Rejection {
        NoCluster, ClusterExists(ClusterId), Invalid(String), UnknownToken(TokenId), WrongSecret, TokenExpired,
        TokenUsedUp, TokenRevoked, TokenMissing, NodeIdTaken(NodeId), NodeKnownAs(NodeId), NodeRemoved,
        UnknownNode(NodeId), LastNode(NodeId), NodeHasVms { node: NodeId, vms: String },
        NodeHasLastCopy { node: NodeId, images: String }, LimitReached { what: String, limit: u64 }, LastAdmin,
        UnknownClient, ImageNameTaken(ImageName), ImageKnownAs(ImageName), UnknownImage,
        ImageInUse { image: ImageName, vms: String }, VmNameTaken(VmName), UnknownVm, VmDeleting(VmName),
        StaleEpoch { epoch: u64 }, AlreadyPlaced(NodeId), DoesNotFit { node: NodeId, reason: String },
        NotAllowed(String), RequestIdTaken, CopyNeeded { image: ImageName, node: NodeId, reason: String },
    }
    RestartPolicy { Never, OnFailure { limit: u32 }, Always }
    Strategy { Spread, Pack }
}

implements! {
    Clone + Debug + Default + DeserializeOwned + Eq + JsonSchema + Serialize: Seed;
    Clone + Debug + DeserializeOwned + Display + Hash + JsonSchema + Ord + Serialize:
        DocumentKey DocumentName ImageName VmName;
    Clone + Debug + DeserializeOwned + Display + JsonSchema + Ord + Serialize: ConfigSource GuestPath;
    Clone + Debug + DeserializeOwned + Eq + JsonSchema + Serialize: Manifest;
    Clone + DeserializeOwned + Eq + Error + Serialize: Rejection;
    Clone + Eq + Error: ConfigSourceError DocumentKeyError GuestPathError NameError ParseIdError ParseRoleError;
    Copy + Debug + Default + DeserializeOwned + Eq + JsonSchema + Serialize: Resources RestartPolicy Settings Strategy;
    Copy + Debug + Default + DeserializeOwned + Hash + JsonSchema + Ord + Serialize: UnixMs;
    Copy + Debug + DeserializeOwned + Display + Hash + JsonSchema + Ord + Serialize:
        BlobHash ClusterId EndpointId ImageId NodeId SecretHash ShareId TokenId VmId;
    Copy + Debug + DeserializeOwned + Display + JsonSchema + Ord + Serialize: ClientRole Deed PublishedPort;
    Copy + Debug + DeserializeOwned + Eq + JsonSchema + Serialize: Desired DiskFormat DiskPart ImageKind Part Power;
    Copy + Debug + DeserializeOwned + JsonSchema + Ord + Serialize: Protocol;
}

parsed! {
    BlobHash: ParseIdError,
    ClientRole: ParseRoleError,
    ClusterId: ParseIdError,
    ConfigSource: ConfigSourceError,
    DocumentKey: DocumentKeyError,
    DocumentName: NameError,
    EndpointId: ParseIdError,
    GuestPath: GuestPathError,
    ImageId: ParseIdError,
    ImageName: NameError,
    NodeId: ParseIntError,
    PublishedPort: String,
    SecretHash: ParseIdError,
    ShareId: ParseIdError,
    TokenId: ParseIdError,
    VmId: ParseIdError,
    VmName: NameError,
}

const _: fn(&BlobHash) -> String = BlobHash::short;
const _: fn(&ClusterId) -> String = ClusterId::short;
const _: fn(&EndpointId) -> String = EndpointId::short;
const _: fn(&ImageId) -> String = ImageId::short;
const _: fn(&SecretHash) -> String = SecretHash::short;
const _: fn(&ShareId) -> String = ShareId::short;
const _: fn(&TokenId) -> String = TokenId::short;
const _: fn(&VmId) -> String = VmId::short;
const _: fn(&[u8; 32]) -> SecretHash = SecretHash::of;
const _: fn(UnixMs, u64) -> UnixMs = UnixMs::plus_ms;
const _: fn(UnixMs, UnixMs) -> u64 = UnixMs::since_ms;

const _: fn(&DocumentKey) -> &str = DocumentKey::as_str;
const _: fn(&DocumentName) -> &str = DocumentName::as_str;
const _: fn(&GuestPath) -> &str = GuestPath::as_str;
const _: fn(&ImageName) -> &str = ImageName::as_str;
const _: fn(&VmName) -> &str = VmName::as_str;
const _: fn() -> DocumentName = DocumentName::catalog;
const _: fn() -> DocumentName = DocumentName::config;

const _: [ClientRole; 3] = ClientRole::ALL;
const _: fn(ClientRole) -> &'static str = ClientRole::word;
const _: fn(Deed) -> bool = Deed::is_of_one_node;

const _: usize = Manifest::CMDLINE_BYTES_MAX;
const _: fn(&Manifest) -> ImageKind = Manifest::kind;
const _: fn(&Manifest) -> Vec<Part> = Manifest::parts;
const _: fn(&Manifest) -> Option<DiskPart> = Manifest::disk;
const _: fn(&Manifest) -> u64 = Manifest::bytes;
const _: fn(&Manifest) -> ImageId = Manifest::id;

const _: fn(&PublishedPort, &PublishedPort) -> bool = PublishedPort::collides_with;
const _: fn(Resources, Resources) -> Resources = Resources::plus;
const _: fn(Resources, Resources) -> Resources = Resources::minus;
const _: fn(Resources, Resources) -> bool = Resources::fits_in;
