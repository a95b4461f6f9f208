//! Waits for the ssh server of a guest that may still boot, and tells the user when nothing happens.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::bail;
use blixard_api::{Client, ClientError, ErrorCode, FaultKind, LogStart};
use blixard_core::{VmName, VmPhase};
use blixard_transport::tunnel::Stream;
use futures::{StreamExt, TryStreamExt};
use tokio::io::AsyncReadExt;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::failure::{Exit, Failure};
use crate::support::output;
use crate::support::terminal::plain_text;

/// Port on which no guest listens. Its refusal shows that the guest's network is up.
pub(crate) const CLOSED_PORT: u16 = 9;
/// Shortest time between two attempts while a guest boots. The interval grows to the time waited so far, divided by
/// `ATTEMPT_EVERY_PART`, and up to `ATTEMPT_EVERY_MAX`. So the attempts do not slow down a slow boot further.
const ATTEMPT_EVERY: Duration = Duration::from_millis(100);
const ATTEMPT_EVERY_PART: u32 = 50;
const ATTEMPT_EVERY_MAX: Duration = Duration::from_secs(1);
/// Time between two probes of a guest without a network, and the most probes that are open at once.
const PROBE_EVERY: Duration = Duration::from_millis(250);
const PROBES_MAX: usize = 4;
/// Usual time for the greeting of an ssh server, and for the refusal of a closed port.
const GREETING_USUAL: Duration = Duration::from_secs(1);
/// Time after which the user learns of the wait, even if the server is only slow.
const GREETING_SLOW: Duration = Duration::from_secs(5);
/// Longest time for the greeting. A new attempt follows, because QEMU repeats a lost handshake ever more rarely.
const GREETING_MAX: Duration = Duration::from_secs(20);
/// Longest greeting of an ssh server, by RFC 4253.
const GREETING_BYTES_MAX: usize = 255;
/// Longest time in which a VM may open no tunnels while the cluster still lists it as running.
const REPORT_DELAY_MAX: Duration = Duration::from_secs(15);
/// Time without output after which the user gets the guest's last lines, and the interval of the checks for that.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const LOG_EVERY: Duration = Duration::from_secs(3);
/// Size of the end of the console log that is read, and the number of its lines that are shown.
const TAIL_BYTES: u64 = 4096;
const TAIL_LINES: usize = 8;
/// Longest end of a line that is shown.
const LINE_BYTES_MAX: usize = 200;
/// Time limit for reading the end of the console log.
const TAIL_TIMEOUT: Duration = Duration::from_secs(5);

/// A tunnel to an ssh server that has answered.
pub(super) struct Greeted {
    /// The first bytes of the server.
    pub(super) greeting: Vec<u8>,
    pub(super) stream: Stream,
}

impl Greeted {
    /// Returns false for a server that is known to run commands without `sh`.
    pub(super) fn has_posix_shell(&self) -> bool {
        !self.greeting.starts_with(b"SSH-2.0-OpenSSH_for_Windows")
    }
}

/// Waits until the ssh server answers. Fails at the time limit, and as soon as the VM no longer runs.
pub(super) async fn wait_for_ssh(
    client: &Client,
    name: &VmName,
    limit: Duration,
) -> anyhow::Result<Greeted> {
    let mut shown = None;
    let missed = Notify::new();
    let (message, next_step) = tokio::select! {
        biased;
        greeted = attempt_until_greeted(client, name, &missed) => match greeted? {
            Ok(greeted) => return Ok(greeted),
            Err(state) => (
                format!("VM {name} no longer runs: {state}"),
                format!("`blixard vm logs {name}` shows the guest's output, `blixard vm show {name}` its state"),
            ),
        },
        () = sleep(limit) => {
            (format!("no ssh server of VM {name} has answered within {}", humantime::format_duration(limit)), look(name))
        }
        never = report_progress(client, name, &missed, &mut shown) => match never {},
    };

    if let Some(tail) = Tail::read(client, name)
        .await
        .filter(|tail| shown != Some(tail.end))
    {
        output::note(&format!("VM {name} {}", tail.text()));
    }
    bail!(Failure::new(Exit::NoLogin, message).next_step(next_step))
}

/// Returns the advice for a guest that does not answer.
fn look(name: &VmName) -> String {
    format!(
        "`blixard vm screen {name}` shows its screen, and `blixard vm console {name}` its serial console"
    )
}

/// Returns the tunnel, or the state of a VM that no longer runs. Notifies `missed` of each attempt that fails.
async fn attempt_until_greeted(
    client: &Client,
    name: &VmName,
    missed: &Notify,
) -> anyhow::Result<Result<Greeted, String>> {
    let begun = Instant::now();
    let mut failing_since = None;
    loop {
        let next_attempt = Instant::now()
            + (begun.elapsed() / ATTEMPT_EVERY_PART).clamp(ATTEMPT_EVERY, ATTEMPT_EVERY_MAX);
        match timeout(GREETING_MAX, attempt(client, name)).await {
            Ok(Ok(Some(greeted))) => return Ok(Ok(greeted)),
            Ok(Ok(None)) | Err(_) => failing_since = None,
            // The guest has ended, or it reboots. Its node reports that a moment later, with the reason.
            Ok(Err(ClientError::Fault(fault))) if fault.kind == FaultKind::Conflict => {
                let vm = client.vm(name).await?;
                match VmPhase::from_word(&vm.phase) {
                    Some(VmPhase::Pending | VmPhase::Preparing) => failing_since = None,
                    // The node starts the guest again by itself.
                    Some(VmPhase::Failed) if vm.retrying => failing_since = None,
                    Some(VmPhase::Running) => {
                        let is_lasting = failing_since.get_or_insert_with(Instant::now).elapsed()
                            > REPORT_DELAY_MAX;
                        if is_lasting || fault.code == ErrorCode::NeedsRestart {
                            bail!(Failure::new(Exit::NoLogin, fault));
                        }
                    }
                    _ => {
                        let reason = vm
                            .reason
                            .map(|reason| format!(" ({reason})"))
                            .unwrap_or_default();
                        return Ok(Err(format!("it is {}{reason}", vm.phase)));
                    }
                }
                sleep(PROBE_EVERY).await;
            }
            Ok(Err(error)) => {
                let error = anyhow::Error::from(error).context(format!("connect to VM {name}"));
                let next_step = format!("`blixard vm show {name}` shows the VM's state");
                bail!(Failure::new(Exit::NoLogin, format!("{error:#}")).next_step(next_step));
            }
        }
        missed.notify_one();
        sleep_until(next_attempt).await;
    }
}

/// Makes one attempt to reach the ssh server.
///
/// A TCP handshake with a guest whose network is not up gets no answer, and QEMU repeats it seconds later. Many such
/// attempts would reach the ssh server at once, and the server would then block their source address. So a closed port
/// is probed until the network is up. The attempt then returns `None`, and the caller makes a new one.
async fn attempt(client: &Client, name: &VmName) -> Result<Option<Greeted>, ClientError> {
    let mut stream = Stream::new(client.tunnel_to_ssh(name).await?.into_inner());
    let network_came_up = async {
        sleep(ATTEMPT_EVERY).await;
        if has_network(client, name).await? {
            // The network is up, so the server is only slow: keep waiting for its greeting.
            std::future::pending::<()>().await;
        }
        wait_for_network(client, name).await
    };

    let mut greeting = vec![0; GREETING_BYTES_MAX];
    let len = tokio::select! {
        biased;
        len = stream.read(&mut greeting) => len.unwrap_or(0),
        up = network_came_up => up.map(|()| 0)?,
    };
    greeting.truncate(len);
    Ok((len > 0).then_some(Greeted { greeting, stream }))
}

/// Returns true if the guest refuses a connection to a closed port in time.
async fn has_network(client: &Client, name: &VmName) -> Result<bool, ClientError> {
    let mut probe = Stream::new(client.tunnel_to_port(name, CLOSED_PORT).await?.into_inner());
    Ok(timeout(GREETING_USUAL, probe.read_u8()).await.is_ok())
}

/// Waits until the guest's network is up.
pub(crate) async fn wait_for_network(client: &Client, name: &VmName) -> Result<(), ClientError> {
    // Each probe may take longer than the interval, on a distant node.
    let ticks = futures::stream::repeat(()).then(|()| sleep(PROBE_EVERY));
    let mut probes = std::pin::pin!(
        ticks
            .map(|()| has_network(client, name))
            .buffer_unordered(PROBES_MAX)
    );
    while probes.next().await.transpose()? == Some(false) {}
    Ok(())
}

/// Tells the user that the command waits, and shows the guest's last lines whenever the guest has been silent for long.
/// Stores the log position after those lines in `shown`, so that the caller does not print them again.
async fn report_progress(
    client: &Client,
    name: &VmName,
    missed: &Notify,
    shown: &mut Option<u64>,
) -> Infallible {
    let _ = tokio::join!(
        sleep(GREETING_USUAL),
        timeout(GREETING_SLOW, missed.notified())
    );
    output::note(&format!(
        "waiting for the ssh server of VM {name}; `blixard vm logs -f {name}` shows its boot"
    ));

    let mut end = None;
    let mut since = Instant::now();
    let mut silence_max = SILENCE_MAX;
    loop {
        sleep(LOG_EVERY).await;
        let Some(tail) = Tail::read(client, name).await else {
            continue;
        };
        if end.replace(tail.end) != Some(tail.end) {
            since = Instant::now();
        } else if since.elapsed() >= silence_max && shown.replace(tail.end) != Some(tail.end) {
            let silence_s = silence_max.as_secs();
            let text = tail.text();
            // A slow guest pauses often, so each further note needs a longer silence.
            silence_max *= 2;
            output::note(&format!(
                "VM {name} has been silent for {silence_s} s. It {text}\nstill waiting; {}",
                look(name)
            ));
        }
    }
}

/// The end of a guest's console log.
struct Tail {
    /// Number of bytes that the guest has written in all.
    end: u64,
    bytes: Vec<u8>,
}

impl Tail {
    async fn read(client: &Client, name: &VmName) -> Option<Self> {
        let read = async {
            let log = client
                .vm_logs(name, false, LogStart::Last(TAIL_BYTES))
                .await
                .ok()?;
            let bytes = log.content.try_collect::<Vec<_>>().await.ok()?.concat();
            Some(Self {
                end: log.position + bytes.len() as u64,
                bytes,
            })
        };
        timeout(TAIL_TIMEOUT, read).await.ok()?
    }

    /// Returns the rest of a sentence about the guest, with its last lines.
    fn text(&self) -> String {
        // A menu that a boot loader draws is one long line with many blanks.
        let shortened = |line: &str| {
            let line = plain_text(line)
                .split_whitespace()
                .collect::<Vec<_>>()
                .join(" ");
            line[line.ceil_char_boundary(line.len().saturating_sub(LINE_BYTES_MAX))..].to_owned()
        };
        let log = String::from_utf8_lossy(&self.bytes);
        let lines: Vec<String> = log
            .lines()
            .map(shortened)
            .filter(|line| !line.is_empty())
            .collect();
        if lines.is_empty() {
            return "has written nothing to its serial console.".to_owned();
        }
        let last = lines[lines.len().saturating_sub(TAIL_LINES)..].iter();
        last.fold("wrote these lines last:".to_owned(), |text, line| {
            format!("{text}\n  | {}", output::clean(line))
        })
    }
}
