//! The released forms of those messages that openraft has changed since release 0.1.0.
//!
//! Postcard encodes by position, so a node of an earlier release reads only these forms.

use openraft::raft::{AppendError, AppendResult, VoteRequest};
use serde::{Deserialize, Serialize};

use super::environment::{Environment, Group, LogId, Vote};

/// The request of a candidate for a vote or a pre-vote.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Candidacy {
    vote: Vote,
    last_log_id: Option<LogId>,
    /// True if the leader of the term before has asked the candidate to take over.
    is_transfer: bool,
}

impl Candidacy {
    pub(super) fn of<E: Environment>(request: &VoteRequest<Group<E>>) -> Self {
        Self {
            vote: request.vote,
            last_log_id: request.last_log_id,
            is_transfer: request.leadership_transfer_from.is_some(),
        }
    }

    /// Returns the request for a voter whose vote is `own`. openraft wants to know which leader has asked for a
    /// transfer. A term has one leader, so that is the voter's own leader if the candidate's term is the next one.
    pub(super) fn into_request<E: Environment>(self, own: Option<Vote>) -> VoteRequest<Group<E>> {
        let term_before = self.vote.leader_id.term.checked_sub(1);
        let has_asked = |own: &Vote| self.is_transfer && Some(own.leader_id.term) == term_before;
        VoteRequest {
            vote: self.vote,
            last_log_id: self.last_log_id,
            leadership_transfer_from: own.filter(has_asked),
        }
    }
}

/// The answer to an append request on a stream of single requests.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum AppendAnswer {
    Success,
    /// Only the entries through this one were accepted. No release sends this answer.
    PartialSuccess(Option<LogId>),
    Conflict,
    HigherVote(Vote),
}

impl AppendAnswer {
    pub(super) fn of<E: Environment>(result: AppendResult<Group<E>>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }

    /// Returns the result of a request whose entries follow `previous` and end with `last`.
    pub(super) fn into_result<E: Environment>(
        self,
        previous: Option<LogId>,
        last: Option<LogId>,
    ) -> AppendResult<Group<E>> {
        match (self, previous) {
            (Self::Success, _) => Ok(last),
            (Self::PartialSuccess(accepted), _) => Ok(accepted),
            (Self::Conflict, Some(log_id)) => Err(AppendError::Conflict { log_id, hint: None }),
            // No log conflicts with the start of another one. So the answer counts as no progress.
            (Self::Conflict, None) => Ok(None),
            (Self::HigherVote(vote), _) => Err(AppendError::HigherVote(vote)),
        }
    }
}

/// The answer on a stream of append requests: the last accepted entry, or a refusal.
pub(super) type StreamAnswer = Result<Option<LogId>, AppendRefusal>;

/// Reason why a member has not accepted entries.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum AppendRefusal {
    /// The member's log lacks this entry, which precedes those of the request.
    Conflict(LogId),
    HigherVote(Vote),
}

impl AppendRefusal {
    pub(super) fn of<E: Environment>(error: AppendError<Group<E>>) -> Self {
        match error {
            AppendError::Conflict { log_id, .. } => Self::Conflict(log_id),
            AppendError::HigherVote(vote) => Self::HigherVote(vote),
        }
    }

    pub(super) fn into_error<E: Environment>(self) -> AppendError<Group<E>> {
        match self {
            Self::Conflict(log_id) => AppendError::Conflict { log_id, hint: None },
            Self::HigherVote(vote) => AppendError::HigherVote(vote),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use openraft::vote::leader_id_std::CommittedLeaderId;

    use super::*;
    use crate::Real;

    fn bytes(message: &impl Serialize) -> Vec<u8> {
        postcard::to_vec(message).unwrap()
    }

    #[test]
    fn messages_have_the_bytes_of_the_releases() {
        let entry = LogId::new(CommittedLeaderId::new(4), 90);
        let transfer = VoteRequest::<Group<Real>> {
            vote: Vote::new(5, 2),
            last_log_id: Some(entry),
            leadership_transfer_from: Some(Vote::new_committed(4, 1)),
        };
        assert_eq!(bytes(&Candidacy::of(&transfer)), [5, 1, 2, 0, 1, 4, 90, 1]);
        assert_eq!(bytes(&AppendAnswer::Success), [0]);
        assert_eq!(bytes(&AppendAnswer::Conflict), [2]);
        let higher = AppendAnswer::HigherVote(Vote::new_committed(5, 2));
        assert_eq!(bytes(&higher), [3, 5, 1, 2, 1]);
        assert_eq!(bytes(&StreamAnswer::Ok(Some(entry))), [0, 1, 4, 90]);
        let conflict = StreamAnswer::Err(AppendRefusal::Conflict(entry));
        assert_eq!(bytes(&conflict), [1, 0, 4, 90]);
    }

    #[test]
    fn only_a_transfer_by_the_present_leader_overrides_its_lease() {
        let asked_by = |is_transfer, own| {
            let candidacy = Candidacy {
                vote: Vote::new(5, 2),
                last_log_id: None,
                is_transfer,
            };
            let request = candidacy.into_request::<Real>(Some(own));
            request.leadership_transfer_from
        };
        let leader = Vote::new_committed(4, 1);
        assert_eq!(asked_by(true, leader), Some(leader));
        assert_eq!(asked_by(false, leader), None);
        assert_eq!(asked_by(true, Vote::new_committed(5, 3)), None);
    }
}
