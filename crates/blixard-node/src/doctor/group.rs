//! Checks of consensus, of the members' keys and of image transfers.

use std::net::SocketAddr;
use std::time::Duration;

use blixard_core::NodeId;

use super::Finding;

/// Maximum number of elections within an hour that counts as normal. Each restart of a leader causes one. More point to
/// slow disks or bad network paths.
const ELECTIONS_NORMAL_MAX: usize = 5;
/// Log entries that a follower may lag behind. With more, it would need a while before it could lead.
const LAG_ENTRIES_MAX: u64 = 1000;
/// Time for which a second process with a member's key is reported.
const KEY_CONFLICT_SHOWN: Duration = Duration::from_secs(3600);
/// Most addresses of a process that a finding names.
const ADDRESSES_SHOWN: usize = 3;

/// State of the Raft group, as a node knows it.
#[derive(Debug, Clone)]
pub(crate) struct Group {
    /// Description of how many voters may fail.
    pub(crate) margin: String,
    pub(crate) voters: usize,
    /// Number of voters that answer; `None` without a leader.
    pub(crate) reachable: Option<usize>,
    /// Number of leader changes within the last hour.
    pub(crate) elections: usize,
    /// Log entries that each other node lags behind, as far as the leader knows.
    pub(crate) lag: Vec<(NodeId, u64)>,
}

impl Group {
    fn majority(&self) -> usize {
        self.voters / 2 + 1
    }

    /// Returns true if enough voters answer for the cluster to accept changes.
    pub(super) fn has_majority(&self) -> bool {
        self.reachable
            .is_some_and(|reachable| reachable >= self.majority())
    }

    pub(super) fn findings(&self) -> Vec<Finding> {
        let majority = self.majority();
        let advice = "start the missing voters: `blixard cluster status --stale` names them";
        let quorum = match self.reachable {
            None => Finding::failure(
                "quorum",
                &self.margin,
                format!(
                    "{advice}; if they run at new addresses, restart this node with `--peers HOST:PORT` of one"
                ),
            ),
            Some(reachable) if reachable < majority => {
                Finding::failure("quorum", &self.margin, advice)
            }
            Some(reachable) if reachable == majority && self.voters > 1 => {
                Finding::warning("quorum", &self.margin, advice)
            }
            Some(_) => Finding::ok("quorum", &self.margin),
        };
        let elections = match self.elections {
            0..=ELECTIONS_NORMAL_MAX => Finding::ok(
                "elections",
                format!("{} within the last hour", self.elections),
            ),
            many => Finding::warning(
                "elections",
                format!("{many} within the last hour: the leader changes too often"),
                "check for lost packets and long round trips (`blixard peer list`) and for slow disks, or raise \
                 raft.election_min_ms and raft.election_max_ms",
            ),
        };
        let behind = self
            .lag
            .iter()
            .filter(|(_, entries)| *entries > LAG_ENTRIES_MAX)
            .map(|(node, entries)| {
                Finding::warning(
                    "lag",
                    format!("the log of node {node} is {entries} entries behind"),
                    format!("find the cause: `blixard doctor --host {node}`"),
                )
            });
        let mut behind: Vec<Finding> = behind.collect();
        if behind.is_empty() && !self.lag.is_empty() {
            behind.push(Finding::ok(
                "lag",
                "the logs of all hosts are almost up to date",
            ));
        }
        [quorum, elections].into_iter().chain(behind).collect()
    }
}

/// Two processes with the key of one member: one of them runs from a copy of the other's data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyConflict {
    pub(crate) node: NodeId,
    /// Known addresses of the process that answers the cluster.
    pub(crate) answering: Vec<SocketAddr>,
    /// Addresses of the process that was rejected.
    pub(crate) refused: Vec<SocketAddr>,
}

impl KeyConflict {
    /// Returns the finding at some time after the conflict; none when that is long ago.
    pub(super) fn finding(&self, ago: Duration) -> Option<Finding> {
        if ago > KEY_CONFLICT_SHOWN {
            return None;
        }
        let says = format!(
            "node {} runs at {}, and a second process with its key, at {}, was rejected {} min ago",
            self.node,
            addresses_text(&self.answering),
            addresses_text(&self.refused),
            ago.as_secs() / 60
        );
        let advice = "one of them runs from a copy of the data directory: stop the one that you do not need and delete \
                      its directory, which also ends its guests";
        Some(Finding::warning("key", says, advice))
    }
}

fn addresses_text(addresses: &[SocketAddr]) -> String {
    if addresses.is_empty() {
        return "an unknown address".to_owned();
    }
    let shown = addresses.iter().take(ADDRESSES_SHOWN);
    Vec::from_iter(shown.map(ToString::to_string)).join(" or ")
}

/// Image transfer that makes no progress.
#[derive(Debug, Clone)]
pub(crate) struct Transfer {
    pub(crate) image: String,
    /// Reason of the failure; `None` if a user paused the transfer.
    pub(crate) failure: Option<String>,
}

pub(super) fn transfers(stuck: &[Transfer]) -> Vec<Finding> {
    if stuck.is_empty() {
        return vec![Finding::ok(
            "transfers",
            "no transfer to this host is stuck",
        )];
    }
    stuck.iter().map(transfer_finding).collect()
}

fn transfer_finding(Transfer { image, failure }: &Transfer) -> Finding {
    match failure {
        Some(why) => Finding::warning(
            "transfers",
            format!("the transfer of image {image} fails: {why}"),
            format!(
                "`blixard transfer list` shows the time of the next try; `blixard transfer resume {image}` retries now"
            ),
        ),
        None => Finding::warning(
            "transfers",
            format!("the transfer of image {image} is paused"),
            format!("continue it: `blixard transfer resume {image}`"),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::super::Severity;
    use super::*;

    #[test]
    fn problems_of_the_group_are_found() {
        let sound = Group {
            margin: "3 of 3".into(),
            voters: 3,
            reachable: Some(3),
            elections: 1,
            lag: vec![(NodeId(2), 3)],
        };
        let faults = |group: &Group| {
            let bad = group
                .findings()
                .into_iter()
                .filter(|finding| finding.severity != Severity::Ok);
            bad.map(|finding| (finding.about, finding.severity))
                .collect::<Vec<_>>()
        };
        let is = |about: &str, severity| vec![(about.to_owned(), severity)];
        assert_eq!(faults(&sound), []);
        assert_eq!(
            faults(&Group {
                voters: 1,
                reachable: Some(1),
                ..sound.clone()
            }),
            [],
            "a single voter is normal"
        );
        assert_eq!(
            faults(&Group {
                reachable: Some(2),
                ..sound.clone()
            }),
            is("quorum", Severity::Warning)
        );
        assert_eq!(
            faults(&Group {
                reachable: Some(1),
                ..sound.clone()
            }),
            is("quorum", Severity::Failure)
        );
        assert_eq!(
            faults(&Group {
                reachable: None,
                ..sound.clone()
            }),
            is("quorum", Severity::Failure)
        );
        assert_eq!(
            faults(&Group {
                elections: 40,
                ..sound.clone()
            }),
            is("elections", Severity::Warning)
        );
        assert_eq!(
            faults(&Group {
                lag: vec![(NodeId(2), 5000)],
                ..sound
            }),
            is("lag", Severity::Warning)
        );
    }

    #[test]
    fn a_key_conflict_is_reported_for_an_hour() {
        let conflict = KeyConflict {
            node: NodeId(3),
            answering: vec![],
            refused: vec![([10, 0, 0, 9], 7003).into()],
        };
        let finding = conflict
            .finding(Duration::from_secs(300))
            .expect("it is recent");
        let says = "node 3 runs at an unknown address, and a second process with its key, at 10.0.0.9:7003, was \
                    rejected 5 min ago";
        assert_eq!(
            (finding.severity, finding.says.as_str()),
            (Severity::Warning, says)
        );
        assert_eq!(conflict.finding(Duration::from_secs(4000)), None);
    }

    #[test]
    fn stuck_transfers_are_reported_with_their_reasons() {
        assert_eq!(transfers(&[])[0].severity, Severity::Ok);
        let stuck = [
            Transfer {
                image: "debian".into(),
                failure: Some("no source answers".into()),
            },
            Transfer {
                image: "tiny".into(),
                failure: None,
            },
        ];
        let says: Vec<String> = transfers(&stuck)
            .into_iter()
            .map(|finding| finding.says)
            .collect();
        assert_eq!(
            says,
            [
                "the transfer of image debian fails: no source answers",
                "the transfer of image tiny is paused"
            ]
        );
    }
}
