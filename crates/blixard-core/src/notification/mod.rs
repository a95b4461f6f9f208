//! Notifications about problems of the cluster, and their recipients.
//!
//! ```text
//! record.rs   notifications and recipients
//! change.rs   the commands, and the notifications that follow from other commands
//! ```
//!
//! Uses `disk`, `lease`, `vm`.

mod change;
mod record;
mod refusal;

pub use record::{Notification, Notifications, Recipient, RecipientKind, RecipientName, Topic};

pub(crate) use change::{add_recipient, notify, remove_recipient, report_delivery, report_disk};
pub(crate) use record::awaits;
pub(crate) use refusal::NotificationRefusal;
