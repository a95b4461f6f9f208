//! Timing of queries and answers on a shared network: every node receives each query, and no node may send queries
//! without a limit.

use std::time::Duration;

use tokio::time::Instant;

use blixard_runtime::backoff;

/// Longest delay of an answer. Each node draws a random delay, so that they do not all answer at once.
const ANSWER_WAIT_MAX: Duration = Duration::from_millis(120);
/// Shortest time between two answers. All nodes receive each answer, so one is enough for several queries.
const ANSWER_EVERY: Duration = Duration::from_secs(1);
/// Shortest time between two answers to programs that ask from a port of their own.
const REPLY_EVERY: Duration = Duration::from_millis(100);
/// Wait after the first query. It doubles with each further one.
const ASK_WAIT_MIN: Duration = Duration::from_secs(1);
/// Longest wait between two queries, while a wanted peer does not answer.
const ASK_WAIT_MAX: Duration = Duration::from_secs(60);

/// Times of the next answer and the next query.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    answer_at: Option<Instant>,
    answered_at: Option<Instant>,
    /// True if the next answer is an announcement, which is sent a second time.
    repeats: bool,
    /// Number of recent queries. The wait before the next query doubles with each.
    questions: u32,
    ask_after: Option<Instant>,
    reply_after: Option<Instant>,
}

impl Schedule {
    /// Time of the next answer, if one is due.
    pub(super) fn answer_at(&self) -> Option<Instant> {
        self.answer_at
    }

    /// Records a query of another node and schedules an answer. This node can use the answers to that query too, so
    /// its own next query waits.
    pub(super) fn heard_question(&mut self, now: Instant) {
        self.ask_after = self.ask_after.max(Some(now + ASK_WAIT_MIN));
        self.answer_after(now + backoff::spread_out(ANSWER_WAIT_MAX));
    }

    /// Schedules an announcement. It is sent twice, because a packet may be lost.
    pub(super) fn announce(&mut self, now: Instant) {
        self.repeats = true;
        self.answer_after(now);
    }

    fn answer_after(&mut self, mut at: Instant) {
        if let Some(answered) = self.answered_at {
            at = at.max(answered + ANSWER_EVERY);
        }
        if let Some(planned) = self.answer_at {
            at = at.min(planned);
        }
        self.answer_at = Some(at);
    }

    /// Records that the answer was sent.
    pub(super) fn answered(&mut self, now: Instant) {
        self.answer_at = None;
        self.answered_at = Some(now);
        if std::mem::take(&mut self.repeats) {
            self.answer_after(now);
        }
    }

    /// Returns true when a program may be answered now, and counts the answer as sent.
    pub(super) fn may_reply(&mut self, now: Instant) -> bool {
        let is_due = self.reply_after.is_none_or(|after| now >= after);
        if is_due {
            self.reply_after = Some(now + REPLY_EVERY);
        }
        is_due
    }

    /// Returns true when a query may be sent now, and counts it as sent.
    pub(super) fn may_ask(&mut self, now: Instant) -> bool {
        if self.ask_after.is_some_and(|after| now < after) {
            return false;
        }
        if self
            .ask_after
            .is_some_and(|after| now > after + ASK_WAIT_MAX)
        {
            // No peer was wanted for a while.
            self.questions = 0;
        }
        self.questions = self.questions.saturating_add(1);
        self.ask_after = Some(now + backoff::doubled(self.questions, ASK_WAIT_MIN, ASK_WAIT_MAX));
        true
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn programs_get_at_most_ten_answers_per_second() {
        let mut schedule = Schedule::default();
        let start = Instant::now();
        let answered = (0..1000)
            .filter(|ms| schedule.may_reply(start + Duration::from_millis(*ms)))
            .count();
        assert_eq!(answered, 10);
    }

    #[test]
    fn answers_are_limited_to_one_per_second() {
        let mut schedule = Schedule::default();
        let begin = Instant::now();
        let mut answers = 0;
        for ms in 0..10_000 {
            let now = begin + Duration::from_millis(ms);
            schedule.heard_question(now);
            if schedule.answer_at().unwrap() <= now {
                schedule.answered(now);
                answers += 1;
            }
        }
        assert!((9..=10).contains(&answers), "{answers} answers in 10 s");
    }

    #[test]
    fn announcements_are_sent_twice() {
        let mut schedule = Schedule::default();
        let now = Instant::now();
        schedule.announce(now);
        assert_eq!(schedule.answer_at(), Some(now));
        schedule.answered(now);
        assert_eq!(schedule.answer_at(), Some(now + ANSWER_EVERY));
        schedule.answered(now + ANSWER_EVERY);
        assert_eq!(schedule.answer_at(), None);
    }

    #[test]
    fn queries_for_an_absent_peer_back_off() {
        let mut schedule = Schedule::default();
        let begin = Instant::now();
        let asked = |schedule: &mut Schedule, seconds: std::ops::Range<u64>| {
            seconds
                .filter(|second| schedule.may_ask(begin + Duration::from_secs(*second)))
                .count()
        };
        assert_eq!(asked(&mut schedule, 0..60), 6);
        assert_eq!(asked(&mut schedule, 60..3600), 59);
        assert_eq!(
            asked(&mut schedule, 4000..4004),
            3,
            "the wait is not reset after a pause"
        );
        schedule.heard_question(begin + Duration::from_secs(5000));
        assert_eq!(
            asked(&mut schedule, 5000..5002),
            1,
            "another node has just sent a query"
        );
    }
}
