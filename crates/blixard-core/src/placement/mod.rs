//! Decides whether a node can carry a VM, and chooses a node for each VM.
//!
//! `lifecycle` applies the decision.
//!
//! Uses `cluster`, `disk`, `host`, `image`, `pool`, `vm`.

mod fit;
mod load;
mod pools;
mod refusal;
mod schedule;

pub use fit::Fit;
pub use refusal::{RefusalReason, Resource};
pub use schedule::{NodeVerdict, Verdict};

pub(crate) use fit::{
    breaks_rules, breaks_rules_beside, can_carry, can_grow, can_move, can_take_over_as,
    check_labels,
};
pub(crate) use load::Load;
