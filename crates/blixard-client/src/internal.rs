//! Items that only the programs of Blixard use. They are no stable API: any release may change or remove them.
//!
//! Functions here return a chain of `anyhow`, in which the command line looks for the cause that decides its exit code.

pub use crate::apply::plan::has_level;
pub use crate::attachment::{
    AttachmentEntry, attach, describe_attachment, snapshot_named, wait_for_attachments,
};
pub use crate::error::{Failure, FailureKind};
pub use crate::host_entries::{DeviceEntry, HostEntry, PoolEntry};
pub use crate::hosts::{Directory, UnknownHost, is_number, publication_with_number};
pub use crate::local_file::LocalFile;
pub use crate::network::wait_for_bridge;
pub use crate::operation::{Followed, ReleasedWork, check_success};
pub use crate::protections::{ended_by, outline};
pub use crate::retry::{RETRY_DELAY, RETRY_TIMEOUT, retry};
pub use crate::text::{clean, warning_about_placeholder};
pub use crate::wait::{Goal, Readiness, TimeLimit, VmWait, WaitOutcome, evaluate};

/// The steps of planning and applying, for a caller that asks and prints between them.
pub mod apply {
    pub use crate::apply::file::{Content, ImageEntry, Plain, names_hosts};
    pub use crate::apply::frontend::{Frontend, ImageOrigin};
    pub use crate::apply::input::read_files;
    pub use crate::apply::plan::{Steps, steps_of};
    pub use crate::apply::references::{forget_reference, record_reference, recorded_reference};
    pub use crate::apply::schema::{encode, schema};
    pub use crate::apply::single_update::{UpdateOptions, update_container};
    pub use crate::apply::text::{done, planned};
    pub use crate::apply::write::{wait_for_all, write_prerequisites, write_vms_and_attachments};
    pub use crate::apply::{PROJECT_LABEL, check_options, following_tags, make_plan};
    pub use crate::compose::ComposeOptions;
}

/// All decoders of outside input, for `fuzz`.
pub mod decoders {
    pub use crate::compose::decoders::{MEMORY_BYTES_MAX, translate as compose};
}
