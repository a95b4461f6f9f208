//! The image below the root disk of a container, which changes with each update and each rollback.
//!
//! `definition/update.rs` begins an update.
//!
//! ```text
//! root_image.rs   lets the image of a container follow its root disk
//! volumes.rs      keeps an update from losing the data of a `VOLUME`
//! stop.rs         the time that the stop of a container gets
//! refusal.rs      the refusals of this topic
//! ```
//!
//! Uses `cluster`, `image`, `point`, `vm`.

mod refusal;
mod root_image;
mod stop;
mod volumes;

pub(crate) use refusal::ContainerRefusal;
pub(crate) use root_image::{image_event_of_job, report_image_of_copy};
pub(crate) use volumes::{check_data_is_on_volumes, note_new_mounts};
