//! Items of `blixard_core` and `blixard_hypervisor` that `blixard_node` does not expose, by their released names.

#![allow(deprecated, reason = "the names are those of the release")]

use blixard_core::chunks::{Chunk, Cutter, Fingerprint};
use blixard_core::{
    Capacity, Happening, History, LocalImage, NodeId, RecoveryRefusal, RefusalReason, Standing,
    State,
};

built! {
    Chunk { bytes: u64, print: Option<Fingerprint> }
}

variants! {
    LocalImage { Leaving }
    RecoveryRefusal { Led { leader: NodeId, by: NodeId }, Enough(String), Torn }
}

fn functions(_: Standing) {
    let _ = (
        Capacity::promised,
        Cutter::new,
        Happening::words,
        History::reached_through_others,
        RefusalReason::sort,
    );
    let _ = (State::copies_beside, blixard_hypervisor::start_again);
}
