//! Shows the screen of a guest in a page. The server is the VNC client, and the page only draws rectangles.
//!
//! A message to the page has six numbers of 16 bits, big-endian: the width and height of the screen, and the left, top,
//! width and height of a rectangle. The pixels of the rectangle follow as RGBA, compressed with deflate. The next message
//! waits until the page has drawn this one, so a slow link skips pictures.

use std::io::Write;
use std::ops::ControlFlow;
use std::time::Duration;

use blixard_api::Fault;
use flate2::Compression;
use flate2::write::DeflateEncoder;
use serde::Deserialize;
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::time::{Instant, sleep_until};
use vnc::{PixelFormat, Rect, VncClient, VncConnector, VncEncoding, VncError, VncEvent, X11Event};

use crate::cluster::{Duplex, unavailable};
use crate::socket::Socket;

/// Time in which the rectangles of one update arrive.
const GATHERING: Duration = Duration::from_millis(10);
/// Time after which a request for changes is repeated, in case its answer was empty.
const ASK_EVERY: Duration = Duration::from_secs(1);

const BUFFER_BYTES: usize = 64 << 10;

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Input {
    Drawn,
    /// An X11 keysym, and true if the key goes down.
    Key(u32, bool),
    /// Left, top, and a bit for each button.
    Pointer(u16, u16, u8),
}

/// Pixels of the screen.
#[derive(Default)]
struct Picture {
    width: u16,
    height: u16,
    pixels: Vec<[u8; 4]>,
    /// Left, top, right and bottom of the part that the page lacks.
    changed: Option<[u16; 4]>,
}

impl Picture {
    fn new(width: u16, height: u16) -> Self {
        let pixels = vec![[0, 0, 0, 255]; usize::from(width) * usize::from(height)];
        Self {
            width,
            height,
            pixels,
            changed: Some([0, 0, width, height]),
        }
    }

    /// Applies an event of the client. Breaks at the end of its connection.
    fn follow(&mut self, event: Result<VncEvent, VncError>) -> ControlFlow<()> {
        match event {
            Ok(VncEvent::SetResolution(size)) => *self = Self::new(size.width, size.height),
            Ok(VncEvent::RawImage(place, pixels)) => self.draw(place, &pixels),
            Ok(VncEvent::Error(_)) | Err(_) => return ControlFlow::Break(()),
            Ok(_) => {}
        }
        ControlFlow::Continue(())
    }

    /// Draws a rectangle. The client has checked that it is within the screen.
    fn draw(
        &mut self,
        Rect {
            x,
            y,
            width,
            height,
        }: Rect,
        pixels: &[u8],
    ) {
        let rows = self
            .pixels
            .chunks_mut(self.width.max(1).into())
            .skip(y.into());
        for (row, new) in rows.zip(pixels.as_chunks::<4>().0.chunks(width.max(1).into())) {
            for (pixel, [red, green, blue, _]) in row.iter_mut().skip(x.into()).zip(new) {
                *pixel = [*red, *green, *blue, 255];
            }
        }
        let [left, top, right, bottom] = self.changed.unwrap_or([x, y, x, y]);
        self.changed = Some([
            left.min(x),
            top.min(y),
            right.max(x + width),
            bottom.max(y + height),
        ]);
    }

    /// Returns the head of a message about the changes, and their pixels.
    fn take_changes(&mut self) -> (Vec<u8>, Vec<u8>) {
        let [left, top, right, bottom] = self.changed.take().unwrap_or_default();
        let head = [
            self.width,
            self.height,
            left,
            top,
            right - left,
            bottom - top,
        ]
        .map(u16::to_be_bytes)
        .concat();
        let rows = self
            .pixels
            .chunks(self.width.max(1).into())
            .take(bottom.into())
            .skip(top.into());
        (
            head,
            Vec::from_iter(rows.map(|row| row[left.into()..right.into()].as_flattened())).concat(),
        )
    }
}

async fn connect(tunnel: DuplexStream) -> Result<VncClient, VncError> {
    // The tunnel is authenticated, so the server asks for no password.
    let connector = VncConnector::new(tunnel)
        .set_auth_method(async { Err(VncError::NoPassword) })
        .allow_shared(true);
    let connector = connector
        .add_encoding(VncEncoding::Zrle)
        .add_encoding(VncEncoding::DesktopSizePseudo);
    connector
        .set_pixel_format(PixelFormat::rgba())
        .build()?
        .try_start()
        .await?
        .finish()
}

/// Returns the changes of the picture after all messages of a server.
pub(crate) async fn picture_after(messages: &[u8]) -> Result<(Vec<u8>, Vec<u8>), VncError> {
    let (near, mut far) = tokio::io::duplex(BUFFER_BYTES);
    far.write_all(&messages[..messages.len().min(BUFFER_BYTES)])
        .await?;
    far.shutdown().await?;
    let client = connect(near).await?;
    let mut picture = Picture::default();
    while picture.follow(client.recv_event().await).is_continue() {}
    Ok(picture.take_changes())
}

pub(crate) async fn show(socket: &mut Socket, mut tunnel: Duplex) -> Result<(), Fault> {
    // The client needs a stream that is `Sync`.
    let (near, mut far) = tokio::io::duplex(BUFFER_BYTES);
    tokio::select! {
        ended = view(socket, near) => ended,
        _ = tokio::io::copy_bidirectional(&mut tunnel, &mut far) => Ok(()),
    }
}

async fn view(socket: &mut Socket, tunnel: DuplexStream) -> Result<(), Fault> {
    let client = connect(tunnel).await.map_err(unavailable)?;
    socket.open().await?;
    let mut picture = Picture::default();
    let mut is_drawn = true;
    let mut since = Instant::now();
    loop {
        let has_changes = picture.changed.is_some();
        let input = tokio::select! {
            event = client.recv_event() => {
                if picture.follow(event).is_break() {
                    return Ok(());
                }
                since = if has_changes { since } else { Instant::now() };
                continue;
            }
            () = sleep_until(since + GATHERING), if is_drawn && has_changes => {
                let (head, pixels) = picture.take_changes();
                let compress = move || {
                    let mut message = DeflateEncoder::new(head, Compression::fast());
                    message.write_all(&pixels).and_then(|()| message.finish())
                };
                socket.send(tokio::task::spawn_blocking(compress).await.map_err(unavailable)?.map_err(unavailable)?).await?;
                is_drawn = false;
                since = Instant::now();
                X11Event::Refresh
            }
            () = sleep_until(since + ASK_EVERY), if !has_changes => {
                since = Instant::now();
                X11Event::Refresh
            }
            input = socket.receive() => match input? {
                None => return Ok(()),
                Some(Input::Key(key, is_down)) => X11Event::KeyEvent((key, is_down).into()),
                Some(Input::Pointer(x, y, buttons)) => X11Event::PointerEvent((x, y, buttons).into()),
                Some(Input::Drawn) => {
                    is_drawn = true;
                    continue;
                }
            },
        };
        client.input(input).await.map_err(unavailable)?;
    }
}
