//! Packets of a tun device on a reliable stream, between two nodes or between a node and a client.
//!
//! A frame is its length and its send time, each in four bytes, then a virtio-net header and an IP packet.

mod lateness;

use std::convert::Infallible;
use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, Interest};

pub use lateness::{BaseDelay, Dropper};

const HEADER_BYTES: usize = 8;
const VIRTIO_HEADER_BYTES: usize = 10;
const BODY_BYTES_MAX: usize = VIRTIO_HEADER_BYTES + u16::MAX as usize;
/// Bytes of small packets that are written at once, and read at once.
pub const BATCH_BYTES: usize = 16 << 10;

/// Clock for send times. It counts milliseconds, and wraps.
#[derive(Debug, Clone, Copy)]
pub struct Clock(Instant);

impl Clock {
    /// Starts a clock.
    pub fn start() -> Self {
        Self(Instant::now())
    }

    /// Returns its time.
    pub fn now_ms(self) -> u32 {
        self.0.elapsed().as_millis() as u32
    }
}

/// Buffer with the last frame that was read.
#[derive(Debug, Default)]
pub struct Frame {
    buffer: Vec<u8>,
    length: usize,
}

impl Frame {
    /// Makes a frame of the next packet of a device.
    pub async fn read_device(&mut self, device: &AsyncFd<OwnedFd>, clock: Clock) -> io::Result<()> {
        self.buffer.resize(HEADER_BYTES + BODY_BYTES_MAX, 0);
        let read =
            |device: &OwnedFd| Ok(nix::unistd::read(device, &mut self.buffer[HEADER_BYTES..])?);
        let length = device.async_io(Interest::READABLE, read).await?;
        self.buffer[..4].copy_from_slice(&(length as u32).to_be_bytes());
        self.buffer[4..8].copy_from_slice(&clock.now_ms().to_be_bytes());
        self.length = HEADER_BYTES + length;
        Ok(())
    }

    /// Reads the next frame of a stream, and returns its send time.
    pub async fn read_stream(
        &mut self,
        stream: &mut BufReader<impl AsyncRead + Unpin>,
    ) -> io::Result<u32> {
        let length = stream.read_u32().await? as usize;
        let sent_ms = stream.read_u32().await?;
        if !(VIRTIO_HEADER_BYTES..=BODY_BYTES_MAX).contains(&length) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        self.length = HEADER_BYTES + length;
        self.buffer.resize(self.buffer.len().max(self.length), 0);
        stream
            .read_exact(&mut self.buffer[HEADER_BYTES..self.length])
            .await?;
        Ok(sent_ms)
    }

    /// Returns the whole frame.
    pub fn bytes(&self) -> &[u8] {
        &self.buffer[..self.length]
    }

    /// Returns its IP packet.
    pub fn packet(&self) -> &[u8] {
        self.bytes()
            .get(HEADER_BYTES + VIRTIO_HEADER_BYTES..)
            .unwrap_or_default()
    }

    /// Gives its packet to a device. That never waits.
    pub fn write_device(&self, device: &AsyncFd<OwnedFd>) -> io::Result<()> {
        Ok(nix::unistd::write(device.get_ref(), &self.bytes()[HEADER_BYTES..]).map(drop)?)
    }
}

/// Carries all packets of a device on one stream, in both directions. Returns the reason why that has ended.
///
/// While the stream is full, the device's own queue drops packets.
pub async fn carry(device: &AsyncFd<OwnedFd>, stream: impl AsyncRead + AsyncWrite) -> io::Error {
    let (reader, mut writer) = tokio::io::split(stream);
    let clock = Clock::start();
    let send = async {
        let mut frame = Frame::default();
        loop {
            frame.read_device(device, clock).await?;
            writer.write_all(frame.bytes()).await?;
        }
    };
    let receive = async {
        let mut reader = BufReader::with_capacity(BATCH_BYTES, reader);
        let mut frame = Frame::default();
        let mut base = BaseDelay::default();
        let mut dropper = Dropper::default();
        loop {
            let sent_ms = frame.read_stream(&mut reader).await?;
            let now_ms = clock.now_ms();
            if !dropper.drops(base.lateness_ms(sent_ms, now_ms), now_ms, Duration::default) {
                // The kernel refuses a malformed packet, which is then lost.
                let _ = frame.write_device(device);
            }
        }
    };
    let Err::<Infallible, _>(error) =
        tokio::select! { ended = send => ended, ended = receive => ended };
    error
}
