//! Puts the bytes of an answer's channels back in order.
//!
//! One task reads all channels, and copies each byte straight to the buffer of its step. The task wakes the reader's
//! thread only when all bytes that the reader wants have arrived, and not for each packet.

use std::collections::VecDeque;
use std::io;
use std::pin::pin;
use std::task::{Context, Poll, Waker, ready};

use bytes::{BufMut, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt};

use super::{CHANNELS, CREDIT_BYTES_FIRST, STEP_BYTES, channel_at};
use crate::wire::lost;

const STEP: u64 = STEP_BYTES as u64;

struct Channel<R> {
    /// `None` until the channel is opened.
    stream: Option<R>,
    /// Position in the answer of the next byte on this channel.
    position: u64,
    /// Error for a reader that needs that byte, once the stream has ended or failed.
    end: Option<io::Error>,
}

/// Bytes of one answer that have arrived and are not taken yet.
pub(super) struct Reassembly<R> {
    channels: [Channel<R>; CHANNELS],
    /// Buffers of consecutive steps. The first begins at `taken`.
    steps: VecDeque<BytesMut>,
    /// Position of the reader.
    taken: u64,
    /// Position up to which the sender may send. It bounds `steps`: further bytes end their channel.
    granted: u64,
    /// Waiting reader, and the position up to which it wants bytes.
    reader: Option<(Waker, u64)>,
    task: Option<Waker>,
}

/// Returns the first position from `position` on that belongs to a channel.
fn next_position_of(channel: usize, mut position: u64) -> u64 {
    loop {
        let (owner, room) = channel_at(position);
        if owner == channel {
            return position;
        }
        position += room as u64;
    }
}

impl<R: AsyncRead + Unpin> Reassembly<R> {
    /// Begins an answer on the stream of its request.
    pub(super) fn new(first: R) -> Self {
        let mut channels: [_; CHANNELS] = std::array::from_fn(|number| Channel {
            stream: None,
            position: next_position_of(number, 0),
            end: None,
        });
        channels[0].stream = Some(first);
        Self {
            channels,
            steps: VecDeque::new(),
            taken: 0,
            granted: CREDIT_BYTES_FIRST,
            reader: None,
            task: None,
        }
    }

    pub(super) fn add_channel(&mut self, number: usize, stream: R) {
        self.channels[number].stream = Some(stream);
        if let Some(task) = self.task.take() {
            task.wake();
        }
    }

    pub(super) fn grant(&mut self, bytes: u64) {
        self.granted += bytes;
    }

    /// Reads all that has arrived on any channel. It never completes.
    pub(super) fn poll_channels(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.task = Some(context.waker().clone());
        for number in 0..CHANNELS {
            if self.channels[number].end.is_none()
                && let Poll::Ready(error) = self.poll_channel(context, number)
            {
                self.channels[number].end = Some(error);
            }
        }

        let gap = self.channel_of_first_gap();
        let complete_until = gap.position;
        let has_ended = gap.end.is_some();
        let is_due = |(_, until): &mut (Waker, u64)| has_ended || *until <= complete_until;
        if let Some((reader, _)) = self.reader.take_if(is_due) {
            reader.wake();
        }
        Poll::Pending
    }

    /// Reads one channel until it ends or fails.
    fn poll_channel(&mut self, context: &mut Context<'_>, number: usize) -> Poll<io::Error> {
        let channel = &mut self.channels[number];
        let Some(stream) = &mut channel.stream else {
            return Poll::Pending;
        };
        loop {
            let index = (channel.position / STEP - self.taken / STEP) as usize;
            if self.steps.len() <= index {
                self.steps.resize_with(index + 1, BytesMut::new);
            }
            let (_, room) = channel_at(channel.position);
            let step = &mut self.steps[index];
            step.reserve(room);

            let mut spare = step.limit(room);
            let length = match ready!(pin!(stream.read_buf(&mut spare)).poll(context)) {
                Ok(0) => {
                    return io::Error::other("the other node has ended its answer early").into();
                }
                Ok(length) => length,
                Err(error) => return lost(error).into(),
            };
            let end = channel.position + length as u64;
            if end > self.granted {
                return io::Error::other("the other node sends more than it may").into();
            }
            channel.position = next_position_of(number, end);
        }
    }

    /// Returns the channel of the first byte that has not arrived.
    fn channel_of_first_gap(&self) -> &Channel<R> {
        let channels = self.channels.iter();
        channels
            .min_by_key(|channel| channel.position)
            .expect("there are channels")
    }

    /// Takes the next bytes: at least one, and at most `wanted`. If there are none, the caller is woken when `wanted`
    /// bytes have arrived or cannot arrive any more.
    pub(super) fn poll_take(
        &mut self,
        context: &mut Context<'_>,
        wanted: usize,
    ) -> Poll<io::Result<BytesMut>> {
        let gap = self.channel_of_first_gap();
        let available = gap.position - self.taken;
        if available == 0 {
            if let Some(error) = &gap.end {
                return Poll::Ready(Err(io::Error::new(error.kind(), error.to_string())));
            }
            self.reader = Some((context.waker().clone(), self.taken + wanted as u64));
            return Poll::Pending;
        }

        let (_, room) = channel_at(self.taken);
        let length = wanted.min(room).min(available as usize);
        let bytes = self.steps[0].split_to(length);
        self.taken += length as u64;
        if length == room {
            self.steps.pop_front();
        }
        Poll::Ready(Ok(bytes))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::task::Wake;

    use futures::FutureExt;
    use tokio::io::{AsyncWriteExt, DuplexStream};

    use super::*;

    #[derive(Default)]
    struct WakeCount(AtomicU32);

    impl Wake for WakeCount {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// All channels of an answer, whose sender the test controls.
    struct TestChannels {
        content: Vec<u8>,
        senders: Vec<DuplexStream>,
        reassembly: Reassembly<DuplexStream>,
        wakes: Arc<WakeCount>,
    }

    impl TestChannels {
        fn new(granted_steps: u64) -> Self {
            let mut content = vec![0; 20 * STEP_BYTES];
            blake3::Hasher::new().finalize_xof().fill(&mut content);
            let (sender, first) = tokio::io::duplex(content.len());
            let mut senders = vec![sender];
            let mut reassembly = Reassembly::new(first);
            for number in 1..CHANNELS {
                let (sender, stream) = tokio::io::duplex(content.len());
                senders.push(sender);
                reassembly.add_channel(number, stream);
            }
            reassembly.grant(granted_steps * STEP - CREDIT_BYTES_FIRST);
            Self {
                content,
                senders,
                reassembly,
                wakes: Arc::default(),
            }
        }

        fn poll(&mut self) {
            let mut context = Context::from_waker(Waker::noop());
            assert!(self.reassembly.poll_channels(&mut context).is_pending());
        }

        /// Delivers the first bytes of a step, in packets.
        fn deliver(&mut self, step: usize, bytes: usize) {
            let start = step * STEP_BYTES;
            let (channel, _) = channel_at(start as u64);
            let content = self.content[start..start + bytes].to_vec();
            for packet in content.chunks(1400) {
                let written = self.senders[channel].write_all(packet).now_or_never();
                written.unwrap().unwrap();
                self.poll();
            }
        }

        /// Takes bytes until the reader has to wait. Returns them, and the error that has followed them, if any.
        fn take(&mut self, wanted: usize) -> (Vec<u8>, Option<String>) {
            let waker = Waker::from(self.wakes.clone());
            let mut context = Context::from_waker(&waker);
            let mut taken = Vec::new();
            loop {
                match self.reassembly.poll_take(&mut context, wanted) {
                    Poll::Ready(Ok(bytes)) => taken.extend_from_slice(&bytes),
                    Poll::Ready(Err(error)) => return (taken, Some(error.to_string())),
                    Poll::Pending => return (taken, None),
                }
            }
        }

        fn wakes(&self) -> u32 {
            self.wakes.0.load(Ordering::Relaxed)
        }
    }

    #[test]
    fn steps_that_overtake_each_other_are_read_in_order_up_to_the_end() {
        let mut channels = TestChannels::new(20);
        let mut taken = Vec::new();
        for step in [5, 11, 0, 7, 1, 2, 4, 9, 3, 10, 6, 8] {
            channels.deliver(step, STEP_BYTES);
            taken.extend(channels.take(5000).0);
        }
        channels.deliver(12, 100);
        channels.senders.clear();
        channels.poll();

        let (rest, error) = channels.take(5000);
        taken.extend(rest);
        assert!(taken == channels.content[..12 * STEP_BYTES + 100]);
        assert!(error.unwrap().contains("ended its answer early"));
    }

    #[test]
    fn the_reader_is_woken_once_for_all_that_it_wants_or_at_the_end() {
        let mut channels = TestChannels::new(20);
        assert_eq!(channels.take(6 * STEP_BYTES), (Vec::new(), None));
        for step in [0, 1, 2, 3, 5] {
            channels.deliver(step, STEP_BYTES);
        }
        assert_eq!(channels.wakes(), 0);
        channels.deliver(4, STEP_BYTES);
        assert_eq!(channels.wakes(), 1);

        assert_eq!(channels.take(STEP_BYTES).0.len(), 6 * STEP_BYTES);
        channels.deliver(6, 100);
        assert_eq!(channels.wakes(), 1);
        channels.senders.clear();
        channels.poll();
        assert_eq!(channels.wakes(), 2);
    }

    #[test]
    fn bytes_beyond_the_grant_are_neither_kept_nor_read() {
        let mut channels = TestChannels::new(5);
        for step in 0..20 {
            channels.deliver(step, STEP_BYTES);
        }
        let kept_bytes: usize = channels.reassembly.steps.iter().map(BytesMut::len).sum();
        assert!(kept_bytes < 6 * STEP_BYTES);

        let (taken, error) = channels.take(STEP_BYTES);
        assert!(taken == channels.content[..5 * STEP_BYTES]);
        assert!(error.unwrap().contains("more than it may"));
    }
}
