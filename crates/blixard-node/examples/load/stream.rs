//! Measures one bare stream of the nodes' transport, either directly between two endpoints or through a third one.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use blixard_node::transport::{
    Connection, Protocol, RecvStream, SecretKey, SendStream, Transport, TransportConfig, handler,
};
use tokio::io::AsyncReadExt;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::{Pace, Report};

/// Number of bytes in one write or read.
const CHUNK_BYTES: usize = 1 << 20;
/// Maximum time until the sender is reached. Through another endpoint, that takes several attempts.
const TIMEOUT: Duration = Duration::from_secs(30);

async fn open(bind: &[SocketAddr]) -> anyhow::Result<Transport> {
    let bind = bind.to_vec();
    Transport::open(TransportConfig {
        key: SecretKey::generate(),
        bind,
        uses_relays: false,
    })
    .await
}

/// Sends as many MiB as the first four bytes of a stream request.
async fn answer(mut send: SendStream, mut recv: RecvStream) -> anyhow::Result<()> {
    let chunk = vec![7; CHUNK_BYTES];
    for _ in 0..recv.read_u32().await? {
        send.write_all(&chunk).await?;
    }
    Ok(send.finish()?)
}

/// Runs an endpoint that sends the requested data. It has its own thread and runtime, as if it were in another process.
fn run_endpoint(
    bind: &[SocketAddr],
    opened: oneshot::Sender<Transport>,
    done: oneshot::Receiver<()>,
) {
    let serve = async move {
        let transport = open(bind).await?;
        let send = handler(|connection| async move {
            while let Ok((send, recv)) = connection.accept_bi().await {
                // This fails only when the reader has closed the stream, which it does not do before the end.
                let _ = answer(send, recv).await;
            }
        });
        transport.serve(vec![(Protocol::Blobs, send)]);
        // This fails when the reader has timed out.
        let _ = opened.send(transport.clone());
        let _ = done.await;
        transport.close().await;
        anyhow::Ok(())
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    // When the runtime cannot start, dropping `opened` reports to the reader that there is no sender.
    let _ = runtime.map(|runtime| runtime.block_on(serve));
}

/// Requests `mib` MiB and reads them.
async fn fetch(connection: &Connection, mib: u32) -> anyhow::Result<()> {
    let (mut send, mut recv) = connection.open_bi().await?;
    send.write_all(&mib.to_be_bytes()).await?;
    send.finish()?;
    let mut bytes = 0;
    while let Some(chunk) = recv.read_chunk(CHUNK_BYTES).await? {
        bytes += chunk.len();
    }
    ensure!(
        bytes == mib as usize * CHUNK_BYTES,
        "received {bytes} bytes instead of {mib} MiB"
    );
    Ok(())
}

/// Connects to the sender. Repeats failed attempts, because the transport searches for a route in the meantime.
async fn connect(from: &Transport, to: &Transport) -> anyhow::Result<Connection> {
    let connecting = async {
        loop {
            match from.connect(to.id(), Protocol::Blobs).await {
                Ok(connection) => return connection,
                Err(_) => sleep(Duration::from_millis(50)).await,
            }
        }
    };
    timeout(TIMEOUT, connecting)
        .await
        .context("reach the sender")
}

/// Reads `mib` MiB, and reports the rate.
pub(crate) async fn rate(mib: u32, is_through: bool) -> anyhow::Result<Report> {
    with_connection(is_through, async |connection| {
        let begin = Instant::now();
        fetch(connection, mib).await?;
        let mib_per_second = f64::from(mib) / begin.elapsed().as_secs_f64();
        Ok(Report::Stream { mib_per_second })
    })
    .await
}

/// Reports the times of empty answers.
pub(crate) async fn echo(pace: Pace, is_through: bool) -> anyhow::Result<Report> {
    with_connection(is_through, async |connection| {
        let request = |_| {
            let connection = connection.clone();
            async move { fetch(&connection, 0).await }
        };
        pace.measure(request).await
    })
    .await
}

/// Runs a measurement on a connection that has answered once. With `is_through`, the reader has only IPv4, the sender
/// has only IPv6, and a third endpoint has both.
async fn with_connection(
    is_through: bool,
    measure: impl AsyncFnOnce(&Connection) -> anyhow::Result<Report>,
) -> anyhow::Result<Report> {
    let v4: SocketAddr = "127.0.0.1:0".parse()?;
    let v6: SocketAddr = "[::1]:0".parse()?;
    let reader = open(&[v4]).await?;
    let binds = if is_through {
        vec![vec![v6], vec![v4, v6]]
    } else {
        vec![vec![v4]]
    };
    let mut all = vec![reader.clone()];
    let mut ends = vec![];
    let mut threads = vec![];
    for bind in binds {
        let (opened, transport) = oneshot::channel();
        let (end, done) = oneshot::channel();
        threads.push(thread::spawn(move || run_endpoint(&bind, opened, done)));
        ends.push(end);
        all.push(transport.await.context("open another endpoint")?);
    }
    for one in &all {
        one.access().add_members(all.iter().map(Transport::id));
        all.iter()
            .filter(|other| other.id() != one.id())
            .for_each(|other| one.learn(&other.address()));
    }
    let connection = connect(&reader, &all[1]).await?;
    fetch(&connection, 0).await?;
    let report = measure(&connection).await?;
    drop(all);
    for end in ends {
        // This fails when the thread has ended; its result is checked below.
        let _ = end.send(());
    }
    reader.close().await;
    ensure!(
        threads.into_iter().all(|thread| thread.join().is_ok()),
        "another endpoint panicked"
    );
    Ok(report)
}
