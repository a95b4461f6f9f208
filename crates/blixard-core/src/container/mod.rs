//! The image below the root disk of a container, which changes with each update and each rollback.
//!
//! `definition/update.rs` begins an update.
//!
//! ```text
//! root_image.rs   lets the image of a container follow its root disk
//! refusal.rs      the refusals of this topic
//! ```
//!
//! Uses `image`, `point`, `vm`.

mod refusal;
mod root_image;

pub(crate) use refusal::ContainerRefusal;
pub(crate) use root_image::{image_event_of_job, report_image_of_copy};
