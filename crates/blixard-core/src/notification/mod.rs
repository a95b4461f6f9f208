//! Notifications about problems of the cluster, and their recipients.
//!
//! Uses `disk`, `lease`, `vm`.

mod change;
mod record;
mod refusal;

pub use record::{Notification, Notifications, Recipient, RecipientKind, RecipientName, Topic};

pub(crate) use change::{add_recipient, notify, remove_recipient, report_delivery, report_disk};
pub(crate) use record::awaits;
pub(crate) use refusal::NotificationRefusal;
