//! Reads codes and next steps from sentences that cannot change: the faults of nodes before release 0.4.0, and the
//! answers of a state below feature level 5. No other code looks at the text of a fault.

use blixard_core::{ConsensusError, ErrorCode};

use super::{Fault, FaultKind};

/// First words of a clause that tells the user what to do.
const ADVICE_WORDS: &str = "add ask attach check choose correct create delete detach first give import install keep \
                            leave log make name read remove restart restore run see send set start stop try unmount \
                            upload use wait write";

/// Fragments of the messages that earlier releases send. A fault of the given kind whose message contains the fragment
/// gets the given code.
const RELEASED: &[(FaultKind, &str, ErrorCode)] = &[
    (
        FaultKind::NotFound,
        "there is no such request in this API",
        ErrorCode::NeedsUpgrade,
    ),
    (
        FaultKind::NotFound,
        "the API has no such path",
        ErrorCode::NeedsUpgrade,
    ),
    (
        FaultKind::Forbidden,
        "needs feature level",
        ErrorCode::NeedsUpgrade,
    ),
    (
        FaultKind::NotFound,
        "there is no vm named",
        ErrorCode::VmNotFound,
    ),
    (
        FaultKind::NotFound,
        "there is no image named",
        ErrorCode::ImageNotFound,
    ),
    (
        FaultKind::Conflict,
        "has vms placed on it",
        ErrorCode::NodeHasVms,
    ),
    (
        FaultKind::Conflict,
        "run `blixard vm restart",
        ErrorCode::NeedsRestart,
    ),
    (FaultKind::Conflict, "needs a new VM", ErrorCode::NeedsNewVm),
    (FaultKind::Conflict, "keep its size", ErrorCode::NeedsNewVm),
];

/// Returns the fault for a released sentence. The fault has `general_code`, unless the sentence has a code of its own.
pub(super) fn fault_of(kind: FaultKind, general_code: ErrorCode, sentence: &str) -> Fault {
    let code = released_code(kind, sentence).unwrap_or(general_code);
    let fault = Fault::with_code(kind, code, sentence);
    match advice_in(sentence) {
        // The released message for `NodeHasVms` was written before `blixard host drain` existed. That fault keeps the
        // current next step of its code instead.
        Some(advice) if code != ErrorCode::NodeHasVms => fault.with_hint(advice),
        _ => fault,
    }
}

/// Returns the code of a released message, if it has one of its own.
fn released_code(kind: FaultKind, message: &str) -> Option<ErrorCode> {
    let is_about_consensus = matches!(
        kind,
        FaultKind::Unknown | FaultKind::NoLeader | FaultKind::Internal
    );
    if is_about_consensus && message.contains(ConsensusError::STOPPING) {
        return Some(ErrorCode::NodeStopping);
    }
    let (.., code) = RELEASED
        .iter()
        .find(|(known, text, _)| *known == kind && message.contains(text))?;
    Some(*code)
}

/// Returns the advice in a message of the form "problem: advice".
fn advice_in(message: &str) -> Option<&str> {
    let mut clauses = message
        .match_indices(": ")
        .map(|(at, colon)| &message[at + colon.len()..]);
    clauses.find(|clause| {
        let first = clause.split([' ', ',']).next();
        clause.starts_with("`blixard ") || ADVICE_WORDS.split(' ').any(|word| Some(word) == first)
    })
}
