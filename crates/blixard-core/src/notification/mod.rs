//! Notifications about problems of the cluster, and their recipients.

mod change;
mod record;

pub use record::{Notification, Notifications, Recipient, RecipientKind, RecipientName, Topic};

pub(crate) use record::awaits;
