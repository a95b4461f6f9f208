//! A clock for openraft that runs slower the farther away a majority of the voters is.
//!
//! openraft gets its timing once, at the start: the heartbeat interval, the election timeout and the time limit for
//! an answer. These values fit each other, and a LAN. With voters that are 300 ms apart, no answer would arrive in
//! time, and nothing could be written. There this clock runs slower than real time, which stretches all three values
//! by the same factor. Raft's safety depends on no clock. A slower clock only delays the detection of a lost leader.
//!
//! A single distant peer needs a longer time limit as well when the majority is near: see [`answer_timeout`].
//!
//! The process has one clock, because openraft asks for the time without naming a node. Nodes that share a process,
//! in tests, are equally near to each other.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use blixard_core::EndpointId;
use blixard_runtime::tasks;
use openraft::async_runtime::{Select4, WatchReceiver};
use openraft::{AsyncRuntime, OptionalSend};
use openraft_rt_tokio::TokioRuntime;
use parking_lot::{Mutex, MutexGuard};

use super::environment::{Environment, LARGE_MEMBERS};
use super::link::Link;
use super::machine::OpenRaft;
use super::settings::request_timeout;

/// Value of [`Clock::slowness`] at which the clock runs at normal speed.
const NORMAL: u32 = 1000;
/// Largest slowdown. A larger one would delay the detection of a lost leader by minutes. With the default heartbeat
/// interval it is enough for round trips of 0.8 s.
const SLOWDOWN_MAX: u32 = 20;
/// Shortest heartbeat interval, in percent of a round trip: the next heartbeat is sent after the answer to the last
/// one.
const HEARTBEAT_PERCENT: u32 = 120;
/// Number of recent measurements that are kept. The shortest of them counts as the round trip to a peer: on a busy host
/// some answers are late, although the peer is no farther away.
const MEASUREMENTS: usize = 4;

/// Shortest time between two turns of openraft's main loop in the leader of a large group.
const GATHER: Duration = Duration::from_millis(4);

static LEADS_LARGE_GROUP: AtomicBool = AtomicBool::new(false);
static CLOCK: Mutex<Option<Clock>> = Mutex::new(None);

#[derive(Debug, Clone, Copy)]
struct Clock {
    /// Reading of the clock at `set`.
    reading: Duration,
    set: Instant,
    /// Real milliseconds that pass while the clock advances by [`NORMAL`] milliseconds.
    slowness: u32,
    /// Round trip to the farthest member.
    farthest: Duration,
}

impl Clock {
    fn new(now: Instant) -> Self {
        // openraft subtracts from the first reading, so that one must not be zero.
        Self {
            reading: Duration::from_secs(3600),
            set: now,
            slowness: NORMAL,
            farthest: Duration::ZERO,
        }
    }

    fn read_at(&self, now: Instant) -> Duration {
        self.reading + now.saturating_duration_since(self.set) * NORMAL / self.slowness
    }

    /// Changes the speed of the clock. Its reading continues without a jump.
    fn set_speed(&mut self, slowness: u32, farthest: Duration, now: Instant) {
        *self = Self {
            reading: self.read_at(now),
            set: now,
            slowness,
            farthest,
        };
    }

    fn stretched(&self, time: Duration) -> Duration {
        time * self.slowness / NORMAL
    }
}

fn lock_clock() -> MutexGuard<'static, Option<Clock>> {
    CLOCK.lock()
}

fn clock() -> Clock {
    *lock_clock().get_or_insert_with(|| Clock::new(Instant::now()))
}

/// Returns the real time that passes while openraft's clock advances by `time`.
pub(super) fn stretched(time: Duration) -> Duration {
    clock().stretched(time)
}

/// Returns the time limit for an answer that would have the limit `time` on a LAN.
pub(super) fn answer_timeout(time: Duration) -> Duration {
    let clock = clock();
    // Two round trips, because a lost packet is sent again after about one.
    clock.stretched(time).max(time + clock.farthest * 2)
}

/// Returns the slowness for a majority that answers within `round_trip`.
fn slowness(round_trip: Duration, heartbeat: Duration) -> u32 {
    let times = round_trip.as_micros() * u128::from(NORMAL * HEARTBEAT_PERCENT / 100)
        / heartbeat.as_micros().max(1);
    u32::try_from(times)
        .unwrap_or(u32::MAX)
        .clamp(NORMAL, NORMAL * SLOWDOWN_MAX)
}

/// Returns the time within which a majority of the voters answers `own`. Counts only voters that it is connected to.
fn to_majority(
    own: EndpointId,
    voters: &[EndpointId],
    round_trips: &BTreeMap<EndpointId, Duration>,
) -> Duration {
    let mut known: Vec<Duration> = voters
        .iter()
        .filter_map(|voter| round_trips.get(voter))
        .copied()
        .collect();
    known.sort_unstable();
    let others_needed = if voters.contains(&own) {
        voters.len() / 2
    } else {
        voters.len() / 2 + 1
    };
    known
        .get(..others_needed)
        .unwrap_or(&known)
        .last()
        .copied()
        .unwrap_or_default()
}

/// Returns the shortest of the recent round trips to each peer. Skips peers that were not connected at the newest
/// measurement, the first in `measurements`.
fn shortest(
    measurements: &VecDeque<BTreeMap<EndpointId, Duration>>,
) -> BTreeMap<EndpointId, Duration> {
    let mut shortest = measurements.front().cloned().unwrap_or_default();
    for (peer, round_trip) in &mut shortest {
        for earlier in measurements
            .iter()
            .filter_map(|measurement| measurement.get(peer))
        {
            *round_trip = (*round_trip).min(*earlier);
        }
    }
    shortest
}

fn endpoint_of(node: &openraft::BasicNode) -> Option<EndpointId> {
    node.addr.parse().ok()
}

/// Adapts the clock to the round trips to the members every second, until Raft stops.
pub(super) async fn adapt<E: Environment>(
    raft: OpenRaft<E>,
    link: Arc<dyn Link>,
    heartbeat: Duration,
) {
    let mut group = raft.server_metrics();
    let mut measurements = VecDeque::new();
    loop {
        group.borrow_and_update();
        let (voters, members) = {
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            let membership = metrics.membership_config.membership();
            let is_large = membership.nodes().count() > LARGE_MEMBERS;
            LEADS_LARGE_GROUP.store(is_large && metrics.state.is_leader(), Ordering::Relaxed);

            let voters = membership
                .voter_ids()
                .filter_map(|id| endpoint_of(membership.get_node(&id)?));
            (
                voters.collect::<Vec<_>>(),
                membership
                    .nodes()
                    .filter_map(|(_, node)| endpoint_of(node))
                    .collect::<std::collections::BTreeSet<_>>(),
            )
        };
        measurements.truncate(MEASUREMENTS - 1);
        measurements.push_front(link.round_trips());
        let mut round_trips = shortest(&measurements);
        round_trips.retain(|peer, _| members.contains(peer));
        let slowness = slowness(to_majority(link.id(), &voters, &round_trips), heartbeat);
        let farthest = round_trips.values().max().copied().unwrap_or_default();
        let now = Instant::now();
        lock_clock()
            .get_or_insert_with(|| Clock::new(now))
            .set_speed(slowness, farthest, now);
        if let Ok(Err(_)) = tokio::time::timeout(tasks::until_next_second(), group.changed()).await
        {
            return;
        }
    }
}

/// A reading of openraft's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moment {
    reading: Duration,
    /// The same moment in real time. It is exact for readings of the current time, and an estimate for computed ones.
    at: Instant,
}

impl openraft::Instant for Moment {
    fn now() -> Self {
        let at = Instant::now();
        Self {
            reading: clock().read_at(at),
            at,
        }
    }

    fn checked_add(&self, time: Duration) -> Option<Self> {
        Some(Self {
            reading: self.reading.checked_add(time)?,
            at: self.at.checked_add(time)?,
        })
    }

    fn checked_sub(&self, time: Duration) -> Option<Self> {
        (time <= self.reading).then(|| *self - time)
    }

    /// Real elapsed time. openraft uses it only for display.
    fn elapsed(&self) -> Duration {
        self.at.elapsed()
    }
}

impl Add<Duration> for Moment {
    type Output = Self;

    fn add(self, time: Duration) -> Self {
        Self {
            reading: self.reading + time,
            at: self.at + time,
        }
    }
}

impl Sub<Duration> for Moment {
    type Output = Self;

    fn sub(self, time: Duration) -> Self {
        Self {
            reading: self.reading.saturating_sub(time),
            at: self.at.checked_sub(time).unwrap_or(self.at),
        }
    }
}

impl Sub for Moment {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.reading.saturating_sub(earlier.reading)
    }
}

impl AddAssign<Duration> for Moment {
    fn add_assign(&mut self, time: Duration) {
        *self = *self + time;
    }
}

impl SubAssign<Duration> for Moment {
    fn sub_assign(&mut self, time: Duration) {
        *self = *self - time;
    }
}

/// Runtime for openraft: tokio with this clock.
#[derive(Debug)]
pub struct Runtime(TokioRuntime);

impl AsyncRuntime for Runtime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = Moment;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> =
        <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(task: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(task)
    }

    fn sleep(time: Duration) -> Self::Sleep {
        TokioRuntime::sleep(stretched(time))
    }

    fn sleep_until(deadline: Moment) -> Self::Sleep {
        Self::sleep(deadline - <Moment as openraft::Instant>::now())
    }

    /// openraft uses this only to limit requests.
    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        time: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(answer_timeout(request_timeout(time)), future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Moment,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(
            stretched(deadline - <Moment as openraft::Instant>::now()),
            future,
        )
    }

    /// openraft's main loop waits here. Each of its turns copies facts about all members, so the leader of a large group
    /// lets events gather.
    async fn select4<A, B, C, D>(
        a: A,
        b: B,
        c: C,
        d: D,
    ) -> Select4<A::Output, B::Output, C::Output, D::Output>
    where
        A: Future + OptionalSend,
        B: Future + OptionalSend,
        C: Future + OptionalSend,
        D: Future + OptionalSend,
    {
        if LEADS_LARGE_GROUP.load(Ordering::Relaxed) {
            tokio::time::sleep(GATHER).await;
        }
        TokioRuntime::select4(a, b, c, d).await
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const HEARTBEAT: Duration = Duration::from_millis(50);

    #[test]
    fn the_clock_slows_down_only_with_distant_voters() {
        assert_eq!(slowness(Duration::ZERO, HEARTBEAT), NORMAL);
        assert_eq!(slowness(40 * MS, HEARTBEAT), NORMAL);
        assert_eq!(slowness(300 * MS, HEARTBEAT), 7200);
        assert_eq!(
            slowness(300 * MS, 400 * MS),
            NORMAL,
            "the clock is slowed although the heartbeat interval is long enough"
        );
        assert_eq!(slowness(5000 * MS, HEARTBEAT), NORMAL * SLOWDOWN_MAX);
    }

    #[test]
    fn the_nearest_majority_sets_the_speed() {
        let [a, b, c, d] = [1, 2, 3, 4].map(|byte| EndpointId([byte; 32]));
        let far_c = BTreeMap::from([(b, 2 * MS), (c, 300 * MS)]);
        assert_eq!(to_majority(a, &[a, b, c], &far_c), 2 * MS);
        assert_eq!(
            to_majority(d, &[a, b, c], &far_c),
            300 * MS,
            "a learner counts itself as a voter"
        );
        assert_eq!(
            to_majority(a, &[a, b, c], &BTreeMap::from([(c, 300 * MS)])),
            300 * MS,
            "the only connected voter counts"
        );
        assert_eq!(to_majority(a, &[a], &far_c), Duration::ZERO);
    }

    #[test]
    fn one_late_answer_does_not_raise_the_round_trip() {
        let [near, gone] = [1, 2].map(|byte| EndpointId([byte; 32]));
        let measurements = [
            vec![(near, 90 * MS)],
            vec![(near, 2 * MS), (gone, MS)],
            vec![(near, 5 * MS)],
        ];
        let measurements = measurements.map(BTreeMap::from_iter).into();
        assert_eq!(shortest(&measurements), BTreeMap::from([(near, 2 * MS)]));
    }

    #[test]
    fn the_clock_is_monotonic_when_its_speed_changes() {
        let begin = Instant::now();
        let mut clock = Clock::new(begin);
        let first = clock.read_at(begin);
        assert_eq!(clock.read_at(begin + 100 * MS) - first, 100 * MS);
        clock.set_speed(4000, 300 * MS, begin + 100 * MS);
        assert_eq!(clock.read_at(begin + 500 * MS) - first, 200 * MS);
        assert_eq!(clock.stretched(200 * MS), 800 * MS);
        clock.set_speed(NORMAL, Duration::ZERO, begin + 500 * MS);
        assert_eq!(clock.read_at(begin + 600 * MS) - first, 300 * MS);
    }
}
