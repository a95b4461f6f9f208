//! Detection of a lost leader, adapted to how regularly that leader is heard.
//!
//! Raft's own timeouts are fixed and fit a LAN. On a slow or unsteady link, or a busy host, a live leader may be
//! silent for longer, and an election would only make things worse. So a voter records the silences of its leader,
//! and stands for election only after one that is unusually long for that leader.
//!
//! A leader without answers from a majority stops its heartbeats after a while: as long as the other voters hear it,
//! they elect no new leader. It resumes them now and then, to find the others when they are reachable again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_core::{LeaderContacts, NodeId};
use openraft::async_runtime::WatchReceiver;
use openraft::{Instant as _, ServerState};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::environment::{Environment, Vote};
use super::heartbeats::Voters;
use super::machine::OpenRaft;
use super::timing::{Activity, Timing};

/// A silence is unusual when it exceeds the longest recent silence of the live leader by this factor.
const LONGEST_TIMES: u32 = 3;
/// Shortest time without a leader that may be an outage. No lease is shorter.
const GAP_MIN: Duration = Duration::from_secs(2);
/// Longest tolerated silence, for any leader.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// Time after which a recorded silence counts for half. After twice this time it counts for a quarter, and so on.
const HALF_LIFE: Duration = Duration::from_secs(30);
/// Shortest time between two checks whether a lost leader is heard again, and whether this leader has answers.
const CHECK_MIN: Duration = Duration::from_millis(100);
/// Longest time between two checks. The node may have become the leader in the meantime.
const CHECK_MAX: Duration = Duration::from_millis(500);
/// A leader stops its heartbeats when no majority has answered for this many longest election timeouts. On a busy
/// host, answers are often late by one or two.
const UNANSWERED_ELECTIONS_MAX: u32 = 3;
/// Upper limit for `AnswerDelay`, the measured delay of answers, which extends the time of `UNANSWERED_ELECTIONS_MAX`.
const ANSWER_DELAY_MAX: Duration = Duration::from_secs(1);
/// A leader without a majority alternates between silence and heartbeats. This is the length of each phase, in longest
/// election timeouts. It is enough time to elect another leader.
const SILENT_ELECTIONS: u32 = 6;

#[derive(Debug, Default)]
struct Silences {
    /// Last time at which a majority confirmed this node as its leader.
    confirmed: Option<Instant>,
    /// Start and end of the last time of [`GAP_MIN`] or more without any leader.
    gap: Option<(Instant, Instant)>,
    /// Vote of the leader that this voter last followed, and the time at which it was last heard.
    leader: Option<(Vote, Instant)>,
    /// Longest silence, and the time at which it ended.
    longest: Option<(Duration, Instant)>,
    /// Term in which this node leads, and the time at which it noticed.
    leader_term: Option<(u64, Instant)>,
    /// True when this node does not vote. The leader then sends fewer heartbeats on purpose (`heartbeats.rs`).
    is_learner: bool,
    /// Longest tolerated silence while guests depend on leases.
    limit: Option<Duration>,
}

impl Silences {
    /// Records the term in which this node leads, if any. Returns it with the time at which it began.
    fn record_leader_term(&mut self, term: Option<u64>, now: Instant) -> Option<(u64, Instant)> {
        self.leader_term = term.map(|term| match self.leader_term {
            Some((before, since)) if before == term => (term, since),
            _ => (term, now),
        });
        self.leader_term
    }

    fn heard(&mut self, leader: Vote, now: Instant) {
        if self.leader.is_some_and(|(before, _)| leader < before) {
            // A replaced leader that does not know it yet. Its requests say nothing about the current one.
            return;
        }
        if let Some((before, last)) = self.leader
            && before == leader
        {
            let silence = now.saturating_duration_since(last);
            if !self.is_learner && silence >= self.longest_at(now) {
                self.longest = Some((silence, now));
            }
        }
        let last_contact = self.leader.map(|(_, last)| last).max(self.confirmed);
        if let Some(last) = last_contact
            && now >= last + GAP_MIN
        {
            self.gap = Some((last, now));
        }
        // After a change of leader, the time before the first request is no silence of either leader.
        self.leader = Some((leader, now));
    }

    /// Longest recorded silence, reduced by its age.
    fn longest_at(&self, now: Instant) -> Duration {
        let Some((silence, ended)) = self.longest else {
            return Duration::ZERO;
        };
        let halves = now.saturating_duration_since(ended).as_millis() / HALF_LIFE.as_millis();
        silence / 2u32.saturating_pow(u32::try_from(halves).unwrap_or(u32::MAX))
    }

    /// Returns how much longer the leader may be silent before this node stands for election. Returns `None` when that
    /// time is over, or no leader was ever heard.
    fn time_left(&self, timing: Timing, now: Instant) -> Option<Duration> {
        let (_, last) = self.leader?;
        // An idle leader sends heartbeats only every `at_rest`. Silences up to a third longer than that are no sign of
        // an unsteady link.
        let mut longest = self.longest_at(now);
        if longest <= timing.at_rest / 3 * 4 {
            longest = Duration::ZERO;
        }

        let limit = self.limit.unwrap_or(SILENCE_MAX).min(SILENCE_MAX);
        let allowed = (longest * LONGEST_TIMES).min(limit).max(timing.silence_min);
        let silence = now.saturating_duration_since(last);
        if silence >= allowed {
            return None;
        }
        Some(allowed - silence)
    }
}

/// Times at which leaders were heard. openraft keeps naming a dead leader until another one is elected.
#[derive(Debug, Clone, Default)]
pub(super) struct FailureDetector {
    silences: Arc<Mutex<Silences>>,
    /// Signals each request of a leader that follows a pause. [`control_elections`] then restarts its timer while the
    /// thread is awake anyway. So the timer need not wake an idle node as long as the leader is heard.
    heard_again: Arc<Notify>,
}

impl FailureDetector {
    fn silences(&self) -> parking_lot::MutexGuard<'_, Silences> {
        self.silences.lock()
    }

    /// Records that a leader is heard.
    pub(super) fn record_leader(&self, leader: Vote, now: Instant) {
        let follows_pause = !self.heard_within(CHECK_MIN, now);
        self.silences().heard(leader, now);
        if follows_pause {
            self.heard_again.notify_one();
        }
    }

    /// Records that a majority has confirmed this node as its leader. Returns the times at which other leaders were
    /// heard, converted by `ms_at`.
    pub(super) fn record_confirmed(
        &self,
        now: Instant,
        ms_at: impl Fn(Instant) -> u64,
    ) -> LeaderContacts {
        let mut silences = self.silences();
        silences.confirmed = Some(now);
        let mut contacts = LeaderContacts::default();
        contacts.last_ms = silences.leader.map(|(_, last)| ms_at(last));
        contacts.leader = silences
            .leader
            .map(|(vote, _)| NodeId(vote.leader_id.voted_for));
        contacts.gap_ms = silences.gap.map(|(start, end)| (ms_at(start), ms_at(end)));
        contacts
    }

    /// Sets the longest silence that any leader is allowed.
    pub(super) fn limit_silence(&self, limit: Option<Duration>) {
        self.silences().limit = limit;
    }

    /// Returns true when a leader was heard within `time`.
    pub(super) fn heard_within(&self, time: Duration, now: Instant) -> bool {
        self.silences()
            .leader
            .is_some_and(|(_, last)| now.saturating_duration_since(last) <= time)
    }

    /// Returns true when this node has led `term` for longer than `time`. A member without an answer by then counts
    /// as silent.
    pub(super) fn leads_longer_than(&self, term: u64, time: Duration, now: Instant) -> bool {
        self.leads_since(term)
            .is_some_and(|since| now.saturating_duration_since(since) > time)
    }

    /// Returns the time at which this node has noticed that it leads `term`.
    pub(super) fn leads_since(&self, term: u64) -> Option<Instant> {
        let (led_term, since) = self.silences().leader_term?;
        (led_term == term).then_some(since)
    }
}

/// Time since which this process has run without a pause. A paused process receives no answers. If that counted as a
/// lost majority, the leader would stop its heartbeats, and the others would wait for nothing.
#[derive(Debug, Clone, Copy)]
struct Uptime {
    since: Instant,
    checked: Instant,
}

impl Uptime {
    fn from(now: Instant) -> Self {
        Self {
            since: now,
            checked: now,
        }
    }

    /// Returns how long the process has run without a pause. The caller calls this at least every [`CHECK_MAX`], so
    /// a longer gap is a pause.
    fn check(&mut self, now: Instant) -> Duration {
        if now.saturating_duration_since(self.checked) > CHECK_MAX * 2 {
            self.since = now;
        }
        self.checked = now;
        now.saturating_duration_since(self.since)
    }
}

/// Delay with which a majority answers a leader. On a full link it is long, although no answer is missing.
#[derive(Debug, Default)]
struct AnswerDelay {
    /// Age of the newest answered heartbeat at the last check, and the time of that check.
    last: Option<(Duration, Instant)>,
    delay: Duration,
}

impl AnswerDelay {
    /// Takes the age of the newest answered heartbeat, and returns the part of it that the delay does not explain.
    fn overdue(&mut self, unanswered: Duration, now: Instant) -> Duration {
        if let Some((before, checked_at)) = self.last.replace((unanswered, now)) {
            let since_check = now.saturating_duration_since(checked_at);
            // Without a new answer, the age would have grown by `since_check`. The small margin allows for imprecise
            // measurements.
            let has_answer = unanswered + CHECK_MIN / 10 < before + since_check;
            if has_answer {
                // The answer may have come just after the last check.
                self.delay = unanswered.saturating_sub(since_check).min(ANSWER_DELAY_MAX);
            }
        }
        // The next heartbeat leaves only after that answer, and its own answer takes as long.
        unanswered.saturating_sub(self.delay * 2)
    }
}

/// Returns true when a leader without answers from a majority should send heartbeats now.
fn sends_heartbeats(unanswered: Duration, election_max: Duration) -> bool {
    let Some(beyond) = unanswered.checked_sub(election_max * UNANSWERED_ELECTIONS_MAX) else {
        return true;
    };
    // The first turn is a silent one.
    let turn = election_max * SILENT_ELECTIONS;
    (beyond.as_millis() / turn.as_millis().max(1)) % 2 == 1
}

/// Controls elections and heartbeats, until Raft stops. This node stands for election only when the silence of its
/// leader is unusual. As a leader without a majority, it sends heartbeats only in turns.
pub(super) async fn control_elections<E: Environment>(
    raft: OpenRaft<E>,
    detector: FailureDetector,
    voters: Voters,
    timing: Timing,
) {
    let mut group = raft.server_metrics();
    let mut uptime = Uptime::from(E::now());
    let mut next_heartbeat = E::now();
    let mut activity = Activity::default();
    let mut answer_delay = AnswerDelay::default();
    loop {
        let running_for = uptime.check(E::now());
        group.borrow_and_update();
        let time_left = {
            let mut silences = detector.silences();
            silences.is_learner = group.borrow_watched().state == ServerState::Learner;
            if silences.is_learner {
                Some(CHECK_MAX)
            } else {
                silences.time_left(timing, E::now())
            }
        };
        // Each change of the switch wakes openraft's main loop.
        let may_stand = time_left.is_none();
        if raft.runtime_config().is_elect_enabled() != may_stand {
            raft.runtime_config().elect(may_stand);
        }
        let (state, position, unanswered) = {
            let group = group.borrow_watched();
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            let leads = group.state == ServerState::Leader;
            let leader_term = detector
                .silences()
                .record_leader_term(leads.then_some(metrics.current_term), E::now());
            let votes_alone = metrics.membership_config.membership().voter_ids().count() == 1;
            let answered = metrics
                .last_quorum_acked
                .as_ref()
                .map(|time| time.elapsed());
            let unanswered = match leader_term {
                Some((_, since)) if !votes_alone => {
                    answered.unwrap_or_else(|| E::now().saturating_duration_since(since))
                }
                _ => Duration::ZERO,
            };
            let position = (
                metrics.current_term,
                metrics.last_log_index,
                metrics.local_committed.map(|id| id.index),
            );
            // Time in which this process was paused does not count as unanswered (see `Uptime`).
            (group.state, position, unanswered.min(running_for))
        };
        let leads = state == ServerState::Leader;
        let mut wait = time_left.unwrap_or(CHECK_MIN).clamp(CHECK_MIN, CHECK_MAX);
        if leads {
            let now = E::now();
            if now >= next_heartbeat {
                // When answers are late, the next heartbeat has to renew the lease soon.
                let rests = activity.is_at_rest(position, now) && unanswered < timing.election_max;
                let interval = if rests {
                    timing.at_rest
                } else {
                    timing.heartbeat
                };
                next_heartbeat = now + interval.max(E::stretched(timing.heartbeat));
                let overdue = answer_delay.overdue(unanswered, now);
                let sends = sends_heartbeats(overdue, E::stretched(timing.election_max));
                voters.set_silent(!sends);
                if sends && raft.trigger().heartbeat().await.is_err() {
                    return;
                }
            }
            wait = next_heartbeat.saturating_duration_since(now).min(CHECK_MAX);
        } else {
            voters.set_silent(true);
        }
        // A change of the group ends the wait: a node that becomes leader by a transfer, without its own election,
        // has to send heartbeats at once.
        let changed = async {
            tokio::select! {
                biased;
                changed = group.changed() => changed,
                () = detector.heard_again.notified() => Ok(()),
            }
        };
        if let Ok(Err(_)) = E::timeout(wait, changed).await {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn timing() -> Timing {
        Timing::of(&crate::settings(crate::RaftConfig::default()))
    }

    /// Records a leader that is heard at this interval for a minute. Returns the time of the last heartbeat.
    fn record_heartbeats(silences: &mut Silences, every: Duration, start: Instant) -> Instant {
        let mut now = start;
        while now < start + Duration::from_secs(60) {
            now += every;
            silences.heard(Vote::new(1, 1), now);
        }
        now
    }

    #[test]
    fn the_age_of_a_leader_term_restarts_with_each_term() {
        let detector = FailureDetector::default();
        let begin = Instant::now();
        let age = |term: Option<u64>, at: Duration| {
            let held = detector.silences().record_leader_term(term, begin + at);
            held.map(|(_, since)| (begin + at).saturating_duration_since(since))
        };
        let second = Duration::from_secs(1);
        assert_eq!(age(Some(2), second), Some(Duration::ZERO));
        assert_eq!(age(Some(2), second * 3), Some(second * 2));
        assert_eq!(
            age(Some(3), second * 4),
            Some(Duration::ZERO),
            "the time of an earlier term counts"
        );
        assert_eq!(age(None, second * 5), None);
        assert_eq!(age(Some(3), second * 6), Some(Duration::ZERO));
        assert!(
            !detector.leads_longer_than(2, Duration::ZERO, begin + second * 7),
            "a term of another leader counts"
        );
    }

    #[test]
    fn the_allowed_silence_depends_on_earlier_silences() {
        let mut silences = Silences::default();
        let start = Instant::now();
        assert_eq!(
            silences.time_left(timing(), start),
            None,
            "a node that never heard a leader must not wait"
        );
        // A leader at rest is missed as early as a busy one: before openraft's shortest timeout of 450 ms.
        let last = record_heartbeats(&mut silences, 50 * MS, start);
        assert_eq!(silences.time_left(timing(), last), Some(400 * MS));
        let last = record_heartbeats(&mut silences, 170 * MS, last);
        assert_eq!(silences.time_left(timing(), last + 400 * MS), None);
        let last = record_heartbeats(&mut silences, 800 * MS, last);
        assert_eq!(silences.time_left(timing(), last + 2400 * MS), None);
        assert_eq!(
            silences.time_left(timing(), last + 1400 * MS),
            Some(1000 * MS)
        );
    }

    #[test]
    fn a_leader_without_answers_pauses_its_heartbeats_periodically() {
        let sent = (0..=5000)
            .step_by(250)
            .map(|ms| sends_heartbeats(ms * MS, 250 * MS))
            .collect::<Vec<_>>();
        // The leader sends heartbeats while answers may only be late, then pauses and resumes in turns of six.
        let turns = [(true, 3), (false, 6), (true, 6), (false, 6)];
        let expected = turns
            .iter()
            .flat_map(|(sends_heartbeats, count)| vec![*sends_heartbeats; *count])
            .collect::<Vec<_>>();
        assert_eq!(sent, expected);
    }

    #[test]
    fn the_allowed_silence_is_limited_and_shrinks_again() {
        let mut silences = Silences::default();
        let last = record_heartbeats(&mut silences, Duration::from_secs(20), Instant::now());
        assert_eq!(silences.time_left(timing(), last + SILENCE_MAX), None);
        assert!(
            silences
                .time_left(timing(), last + SILENCE_MAX - MS)
                .is_some()
        );
        let mut last = last;
        for _ in 0..10 {
            last = record_heartbeats(&mut silences, 50 * MS, last);
        }
        assert_eq!(silences.time_left(timing(), last + 400 * MS), None);
    }

    #[test]
    fn requests_of_a_replaced_leader_are_ignored() {
        let mut silences = Silences::default();
        let last = record_heartbeats(&mut silences, 50 * MS, Instant::now());
        silences.heard(Vote::new(2, 3), last + 50 * MS);
        silences.heard(Vote::new(1, 1), last + 100 * MS);
        assert_eq!(silences.leader, Some((Vote::new(2, 3), last + 50 * MS)));
    }

    #[test]
    fn a_pause_of_the_process_restarts_its_uptime() {
        let start = Instant::now();
        let mut uptime = Uptime::from(start);
        let checks =
            [500, 1000, 1900, 10_000, 10_500].map(|ms| uptime.check(start + ms * MS).as_millis());
        assert_eq!(checks, [500, 1000, 1900, 0, 500]);
    }

    #[test]
    fn the_time_between_two_leaders_is_no_silence() {
        let mut silences = Silences::default();
        let last = record_heartbeats(&mut silences, 50 * MS, Instant::now());
        silences.heard(Vote::new(2, 3), last + 5000 * MS);
        assert_eq!(silences.time_left(timing(), last + 5400 * MS), None);
        assert!(silences.time_left(timing(), last + 5399 * MS).is_some());
    }

    #[test]
    fn a_gap_is_a_time_in_which_no_node_was_known_to_lead() {
        let begin = Instant::now();
        let at = |seconds: u64| begin + Duration::from_secs(seconds);
        let contacts = |confirmed: Option<u64>, heard: &[u64]| {
            let detector = FailureDetector::default();
            detector.silences().confirmed = confirmed.map(at);
            heard
                .iter()
                .for_each(|seconds| detector.record_leader(Vote::new(1, 1), at(*seconds)));
            let contacts = detector.record_confirmed(at(20), |time| (time - begin).as_secs());
            (contacts.last_ms, contacts.gap_ms)
        };
        assert_eq!(contacts(None, &[1, 15, 16]), (Some(16), Some((1, 15))));
        assert_eq!(
            contacts(Some(14), &[15, 16]),
            (Some(16), None),
            "this node has led until then"
        );
    }

    #[test]
    fn late_answers_do_not_silence_a_leader_but_missing_ones_do() {
        let begin = Instant::now();
        let election_max = Duration::from_millis(250);
        // Each heartbeat leaves with the answer to the last one, and no answer comes after 5 s.
        let first_silence_ms = |round_trip_ms: u64| {
            let mut delay = AnswerDelay::default();
            (0..10_000).step_by(50).find(|now_ms: &u64| {
                let answers = now_ms.min(&5000) / round_trip_ms;
                let unanswered_ms = match answers {
                    0 => now_ms + 50,
                    _ => now_ms - (answers - 1) * round_trip_ms,
                };
                let unanswered = Duration::from_millis(unanswered_ms);
                let overdue = delay.overdue(unanswered, begin + Duration::from_millis(*now_ms));
                !sends_heartbeats(overdue, election_max)
            })
        };
        assert_eq!([50, 500].map(first_silence_ms), [Some(5700), Some(6150)]);
    }
}
