//! Measurements that work on both kinds of cluster.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::sync::mpsc;

use crate::{Member, Operation, Pace, Report, Target};

/// Time for connections, caches and the cluster's batching to settle before requests are counted.
const WARM_UP: Duration = Duration::from_secs(1);
/// Maximum wait for the cluster.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Time between two attempts.
const STEP: Duration = Duration::from_millis(5);
/// Number of writes that must succeed before the leader is killed. They show that the cluster works, and warm up the
/// connections.
const WRITES_BEFORE_KILL: u64 = 100;

/// Runs `clients` loops, each of which sends one request after the other.
pub(crate) async fn load(
    target: &Target,
    operation: Operation,
    clients: usize,
    connections: usize,
    seconds: f64,
) -> anyhow::Result<Report> {
    ensure!(target.members() == 1, "load goes to one member: the leader");
    let mut members = Vec::new();
    for _ in 0..connections.max(1) {
        members.push(target.connect(0).await?);
    }
    members[0]
        .do_one(Operation::Write, 0)
        .await
        .context("send the first write")?;
    let begin = Instant::now() + WARM_UP;
    let end = begin + Duration::from_secs_f64(seconds);
    let loops: Vec<_> = (0..clients)
        .map(|client| {
            let member = members[client % members.len()].clone();
            tokio::spawn(one_client(member, operation, client as u64, begin, end))
        })
        .collect();
    let mut answers = 0;
    let mut failures = 0;
    for one in loops {
        let (answered, failed) = one.await.context("a client's loop ended early")?;
        answers += answered;
        failures += failed;
    }
    ensure!(
        answers > 0,
        "no request was answered in time, and {failures} failed"
    );
    Ok(Report::Load {
        per_second: answers as f64 / seconds,
        failures,
    })
}

/// Sends `count` writes, one after the other.
pub(crate) async fn writes(target: &Target, count: u64) -> anyhow::Result<Report> {
    ensure!(target.members() == 1, "load goes to one member: the leader");
    let member = target.connect(0).await?;
    for number in 0..count {
        let write = member.do_one(Operation::Write, number);
        write.await.context("send a write")?;
    }
    Ok(Report::Written)
}

/// Writes at a fixed rate.
pub(crate) async fn paced(target: &Target, pace: Pace) -> anyhow::Result<Report> {
    ensure!(target.members() == 1, "load goes to one member: the leader");
    let member = target.connect(0).await?;
    let write = |number| {
        let member = member.clone();
        async move { member.do_one(Operation::Write, number).await }
    };
    pace.measure(write).await
}

/// Returns the numbers of its requests that were answered, and that have failed.
async fn one_client(
    member: Member,
    operation: Operation,
    client: u64,
    begin: Instant,
    end: Instant,
) -> (u64, u64) {
    let mut answers = 0;
    let mut failures = 0;
    for round in 0.. {
        let started = Instant::now();
        if started >= end {
            break;
        }
        let result = member.do_one(operation, client + round * 1000).await;
        let now = Instant::now();
        // Requests that are in progress at the start or the end are not counted, so a backlog cannot raise the result.
        if started >= begin && now <= end {
            match result {
                Ok(()) => answers += 1,
                Err(_) => failures += 1,
            }
        }
    }
    (answers, failures)
}

/// Sends a write every few milliseconds, through all members in turn. Kills the process, and continues until a write
/// that began after the kill is answered.
pub(crate) async fn failover(target: &Target, pid: i32) -> anyhow::Result<Report> {
    let mut members = Vec::new();
    for member in 0..target.members() {
        members.push(target.connect(member).await?);
    }
    let (answers, mut answered) = mpsc::unbounded_channel::<(Instant, anyhow::Result<()>)>();
    let last_error = Arc::new(Mutex::new(String::new()));
    let mut killed: Option<Instant> = None;
    let mut succeeded = 0;
    let deadline = Instant::now() + TIMEOUT;
    for number in 0.. {
        let member = members[number % members.len()].clone();
        let answers = answers.clone();
        tokio::spawn(async move {
            let started = Instant::now();
            let result = member.do_one(Operation::Write, number as u64).await;
            // This fails when the measurement is over.
            let _ = answers.send((started, result));
        });
        let next = tokio::time::sleep(STEP);
        tokio::pin!(next);
        loop {
            let (started, result) = tokio::select! {
                () = &mut next => break,
                Some(answer) = answered.recv() => answer,
            };
            match (result, killed) {
                (Ok(()), None) => succeeded += 1,
                (Ok(()), Some(killed)) if started > killed => {
                    return Ok(Report::Failover {
                        ms: killed.elapsed().as_secs_f64() * 1000.0,
                    });
                }
                (Ok(()), Some(_)) => {}
                (Err(error), _) => {
                    *last_error.lock().expect("no holder of this lock panics") =
                        format!("{error:#}")
                }
            }
        }
        if killed.is_none() && succeeded >= WRITES_BEFORE_KILL {
            kill(Pid::from_raw(pid), Signal::SIGKILL)
                .with_context(|| format!("kill process {pid}"))?;
            killed = Some(Instant::now());
        }
        if Instant::now() > deadline {
            let error = last_error.lock().expect("no holder of this lock panics");
            bail!(
                "no write within {TIMEOUT:?}, kill {}; last: {error}",
                if killed.is_some() { "done" } else { "not done" }
            );
        }
    }
    unreachable!("the loop above has no end")
}

/// Tries each member until a write through it is committed. With Blixard, each member must also report that all members
/// vote and can be reached.
pub(crate) async fn formation(target: &Target) -> anyhow::Result<Report> {
    let deadline = Instant::now() + TIMEOUT;
    let mut problem = anyhow::anyhow!("no attempt was made");
    for member in 0..target.members() {
        let mut connected = None;
        loop {
            ensure!(
                Instant::now() < deadline,
                "member {member} was not ready within {TIMEOUT:?}: {problem:#}"
            );
            match join(target, member, &mut connected).await {
                Ok(()) => break,
                Err(error) => problem = error,
            }
            tokio::time::sleep(STEP).await;
        }
    }
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .context("read the clock")?;
    Ok(Report::Formation {
        at_unix_ms: now.as_secs_f64() * 1000.0,
    })
}

async fn join(
    target: &Target,
    member: usize,
    connected: &mut Option<Member>,
) -> anyhow::Result<()> {
    let connection = match connected {
        Some(connection) => connection,
        None => connected.insert(target.connect(member).await?),
    };
    if let Member::Blixard(node) = connection {
        let all = target.members();
        let (voters, reachable) = node.voters().await?;
        ensure!(
            voters == all && reachable == Some(all),
            "there are {voters} voters, {reachable:?} of them reachable"
        );
    }
    tokio::time::timeout(TIMEOUT, connection.do_one(Operation::Write, member as u64))
        .await
        .context("write")?
}
