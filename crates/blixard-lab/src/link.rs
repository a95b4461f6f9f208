//! Links with a rate limit, a delay or packet loss.
//!
//! The kernel limits the rate. A link with a delay or loss consists of two TAP devices. A thread of this process copies
//! each frame between them after the delay, in order, or drops it by a seeded random number. So all protocols work,
//! with the kernel's own packets. On a busy machine a frame can be later than requested, but never earlier.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::libc;
use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::time::TimeSpec;

use super::host::in_namespace;
use super::ip;

/// Bytes that may exceed the rate at once. It is more than the largest packet that the kernel passes on unsegmented.
const BURST: &str = "256kb";
/// Default time that a packet may wait on a link with a rate limit, before it is dropped.
const QUEUE: Duration = Duration::from_millis(50);
/// Time that a frame may wait in the emulated modem of `Lab::limit_uplink`, before further frames are dropped.
const MODEM_QUEUE: Duration = Duration::from_millis(500);
/// Buffer size for one frame: an Ethernet frame of 1500 bytes with its header fits.
const FRAME_BYTES_MAX: usize = 2048;
/// Maximum number of delayed frames per direction. 300 ms at 200 Mbit/s take some 5000. Further frames are dropped, as
/// in a real queue.
const FRAMES_MAX: usize = 10_000;
/// Number of frames that the kernel queues while the thread waits for a processor.
const DEVICE_QUEUE_FRAMES_MAX: usize = 10_000;
/// Maximum number of frames that are read from one end before the other end is served.
const BATCH_FRAMES_MAX: usize = 64;
/// Interval at which the thread checks whether it has to stop.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Properties of the link between a host and its segment, the same in both directions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Link {
    /// Delay of each frame, one way.
    pub delay: Duration,
    /// Number of lost frames per thousand.
    pub loss_per_mille: u16,
    /// Rate limit in Mbit/s; absent means no limit.
    pub rate_mbit: Option<u32>,
    /// Time that a frame may wait on a link with a rate limit, before further frames are dropped.
    pub queue: Option<Duration>,
}

impl Link {
    /// Returns true when a thread has to copy its frames.
    pub(super) fn is_emulated(self) -> bool {
        self.delay > Duration::ZERO || self.loss_per_mille > 0
    }

    /// Returns the rate limit as arguments for `tc`.
    pub(super) fn rate_limit(self) -> Option<String> {
        let queue_ms = self.queue.unwrap_or(QUEUE).as_millis();
        self.rate_mbit
            .map(|rate| format!("rate {rate}mbit burst {BURST} latency {queue_ms}ms"))
    }
}

/// Link whose frames a thread copies, as long as this value lives.
#[derive(Debug)]
pub(super) struct EmulatedLink {
    orders: Arc<Orders>,
    thread: Option<JoinHandle<()>>,
}

/// Orders for the thread of a link.
#[derive(Debug, Default)]
struct Orders {
    stop: AtomicBool,
    /// Rate of the frames from the first end, or 0 for no limit.
    uplink_mbit: AtomicU32,
}

impl EmulatedLink {
    /// Creates a device in each of two namespaces, and starts a thread that copies frames between them.
    pub(super) fn start(
        one: (&str, &str),
        other: (&str, &str),
        link: Link,
        seed: u64,
    ) -> Result<Self> {
        let mut ends = Vec::new();
        for (namespace, device) in [one, other] {
            ends.push(in_namespace(namespace, || tap(device))??);
            ip(&format!(
                "-n {namespace} link set {device} txqueuelen {DEVICE_QUEUE_FRAMES_MAX}"
            ))?;
        }
        let ends: [File; 2] = ends.try_into().ok().context("two ends")?;
        let orders = Arc::<Orders>::default();
        let given = orders.clone();
        let run = move || forward_frames(&ends, link, seed, &given);
        let thread = std::thread::Builder::new()
            .name("emulated link".into())
            .spawn(run)
            .context("start a thread")?;
        Ok(Self {
            orders,
            thread: Some(thread),
        })
    }

    pub(super) fn limit_uplink(&self, rate_mbit: u32) {
        self.orders.uplink_mbit.store(rate_mbit, Ordering::Relaxed);
    }
}

impl Drop for EmulatedLink {
    fn drop(&mut self) {
        self.orders.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // A panic of the thread was already printed.
            let _ = thread.join();
        }
    }
}

mod tap_ioctl {
    #![allow(
        unsafe_code,
        reason = "an ioctl is the only way to create a TAP device whose frames this process handles"
    )]
    use super::libc;

    nix::ioctl_write_ptr_bad!(set_interface, libc::TUNSETIFF, libc::ifreq);

    /// Attaches the open driver to a device, and creates the device if needed.
    pub(super) fn attach(driver: i32, request: &libc::ifreq) -> nix::Result<()> {
        // SAFETY: the request outlives the call, which reads it and at most writes the device name into it.
        unsafe { set_interface(driver, request) }.map(drop)
    }
}

/// Creates a TAP device in the namespace of this thread. The device disappears when the file is closed.
fn tap(device: &str) -> Result<File> {
    let driver = File::options()
        .read(true)
        .write(true)
        .open("/dev/net/tun")
        .context("open /dev/net/tun")?;
    let mut name = [0; libc::IFNAMSIZ];
    ensure!(
        device.len() < name.len(),
        "the device name {device} is too long"
    );
    for (to, from) in name.iter_mut().zip(device.bytes()) {
        *to = libc::c_char::try_from(from)?;
    }
    let flags = libc::c_short::try_from(libc::IFF_TAP | libc::IFF_NO_PI)?;
    let request = libc::ifreq {
        ifr_name: name,
        ifr_ifru: libc::__c_anonymous_ifr_ifru { ifru_flags: flags },
    };
    tap_ioctl::attach(driver.as_raw_fd(), &request)
        .with_context(|| format!("create the TAP device {device}"))?;
    let flags = nix::fcntl::OFlag::O_NONBLOCK;
    nix::fcntl::fcntl(&driver, nix::fcntl::FcntlArg::F_SETFL(flags))
        .context("make a TAP device non-blocking")?;
    Ok(driver)
}

/// One direction of an emulated link, with its delayed frames.
struct Direction {
    link: Link,
    random_state: u64,
    /// Rate of its modem, or 0 for no limit.
    rate_mbit: u32,
    /// Time at which the modem has sent all frames.
    idle_at: Instant,
    frames: VecDeque<(Instant, Vec<u8>)>,
}

impl Direction {
    fn enqueue(&mut self, frame: &[u8], now: Instant) {
        let is_lost = self.next_random() % 1000 < u64::from(self.link.loss_per_mille);
        if is_lost || self.frames.len() >= FRAMES_MAX || self.idle_at > now + MODEM_QUEUE {
            return;
        }

        // One byte takes 8000 ns at 1 Mbit/s. A rate of 0 means no limit, and so no time.
        let nanos = (frame.len() as u64 * 8000).checked_div(self.rate_mbit.into());
        self.idle_at = self.idle_at.max(now) + Duration::from_nanos(nanos.unwrap_or(0));
        self.frames
            .push_back((self.idle_at + self.link.delay, frame.to_vec()));
    }

    /// Returns the next random number of the seeded SplitMix64 sequence.
    fn next_random(&mut self) -> u64 {
        self.random_state = self.random_state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed =
            (self.random_state ^ (self.random_state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn next_at(&self) -> Option<Instant> {
        self.frames.front().map(|(at, _)| *at)
    }
}

fn forward_frames(ends: &[File; 2], link: Link, seed: u64, orders: &Orders) {
    let direction = |seed| Direction {
        link,
        random_state: seed,
        rate_mbit: 0,
        idle_at: Instant::now(),
        frames: VecDeque::new(),
    };
    let mut directions = [direction(seed * 2), direction(seed * 2 + 1)];
    let mut frame = [0; FRAME_BYTES_MAX];
    while !orders.stop.load(Ordering::Relaxed) {
        directions[0].rate_mbit = orders.uplink_mbit.load(Ordering::Relaxed);
        for (from, direction) in directions.iter_mut().enumerate() {
            for _ in 0..BATCH_FRAMES_MAX {
                // No frame is waiting, or the device is down.
                let Ok(length) = (&ends[from]).read(&mut frame) else {
                    break;
                };
                direction.enqueue(&frame[..length], Instant::now());
            }
            while direction.next_at().is_some_and(|at| at <= Instant::now()) {
                let Some((_, frame)) = direction.frames.pop_front() else {
                    break;
                };
                // A device that is down rejects the frame, which is then lost as with an unplugged cable.
                let _ = (&ends[1 - from]).write(&frame);
            }
        }
        let next = directions.iter().filter_map(Direction::next_at).min();
        let wait = next.map_or(STOP_CHECK_INTERVAL, |at| {
            at.saturating_duration_since(Instant::now())
                .min(STOP_CHECK_INTERVAL)
        });
        let mut seen = ends
            .each_ref()
            .map(|end| PollFd::new(end.as_fd(), PollFlags::POLLIN));
        // Both ends are checked again in any case.
        let _ = ppoll(&mut seen, Some(TimeSpec::from_duration(wait)), None);
    }
}
