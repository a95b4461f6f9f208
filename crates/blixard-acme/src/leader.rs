//! Starts the work on certificates that is due while this node leads, and proposes its results.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context;
use blixard_consensus::Raft;
use blixard_core::domain::{
    Authority, AuthorityChange, DomainChange, DomainSettings, DomainTask, IssuanceFailure,
    IssuanceStep,
};
use blixard_core::{Actor, Change, Command, DomainName, NodeId, State};
use blixard_runtime::{clock, tasks};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep};

use crate::order::{self, OrderError};
use crate::transport::Transport;
use crate::{account, dns_check};

/// Time between two reads of the state. Certificates become due by time, and not only by commands.
const ROUND_WAIT: Duration = Duration::from_secs(1);
const JOBS_AT_ONCE: usize = 4;
/// Interval at which the CA is asked for the renewal time of each certificate.
const ADVICE_INTERVAL: Duration = Duration::from_secs(6 * 3600);
/// Wait after a job whose failure the state does not record.
const RETRY_WAIT: Duration = Duration::from_secs(60);
/// Wait after a step that the cluster has not taken, as during a change of the leader.
const STALE_WAIT: Duration = Duration::from_secs(2);

/// Object on which only one job works at a time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Domain(DomainName),
    /// The advice of the CA about the certificate of a name, which expires at this time.
    Advice(DomainName, u64),
    /// The account for a suffix.
    Account(String),
}

enum Job {
    Task(DomainName, DomainTask),
    AskForAdvice(DomainName),
    ReplaceAccount(String, Box<Authority>),
}

struct Issuer {
    me: NodeId,
    raft: Raft,
}

/// Orders and renews certificates while this node leads. Never returns.
pub async fn keep_certificates(me: NodeId, raft: Raft) {
    let issuer = Issuer { me, raft };
    let mut running = FuturesUnordered::new();
    let mut busy = BTreeSet::new();
    let mut resting: BTreeMap<Subject, Instant> = BTreeMap::new();
    loop {
        let mut due = Vec::new();
        if issuer.raft.view().is_leader() {
            due = issuer.raft.read(due_jobs);
        } else {
            // The next leader continues from the state.
            running.clear();
            busy.clear();
        }

        resting.retain(|_, until| *until > Instant::now());
        let due_count = due.len();
        for (subject, job) in due {
            if running.len() < JOBS_AT_ONCE
                && !resting.contains_key(&subject)
                && busy.insert(subject.clone())
            {
                running.push(issuer.run(subject, job));
            }
        }

        tokio::select! {
            Some((subject, rest)) = running.next() => {
                busy.remove(&subject);
                resting.insert(subject, Instant::now() + rest);
            }
            () = tasks::pause(ROUND_WAIT, due_count) => {}
        }
    }
}

/// Returns all jobs that could run now, the most urgent ones first.
fn due_jobs(state: &State) -> Vec<(Subject, Job)> {
    let mut jobs = Vec::new();
    for (suffix, authority) in &state.authorities {
        if authority.is_exposed {
            let job = Job::ReplaceAccount(suffix.clone(), Box::new(authority.clone()));
            jobs.push((Subject::Account(suffix.clone()), job));
        }
    }
    if state.authorities.is_empty() && state.domains.is_empty() {
        return jobs;
    }

    // Renewals come first, because names with wrong DNS records are due again and again.
    let mut tasks = state.due_domain_tasks(clock::now());
    tasks.sort_by_key(|(name, _)| {
        let settings = state.domains.get(name);
        let is_new = settings.is_none_or(|settings| settings.certificate.is_none());
        let due_since = settings.map(|settings| settings.issuance.next_attempt_at());
        (is_new, due_since)
    });
    for (name, task) in tasks {
        jobs.push((Subject::Domain(name.clone()), Job::Task(name, task)));
    }

    for name in state.terminated_domains() {
        if let Some(settings) = state.domains.get(&name)
            && let Some(certificate) = &settings.certificate
            && certificate.renewal.is_some()
            && !settings.wants_certificate(clock::now())
            && state.authority_for(&name).is_ok()
        {
            let subject = Subject::Advice(name.clone(), certificate.expires_at.0);
            jobs.push((subject, Job::AskForAdvice(name)));
        }
    }
    jobs
}

impl Issuer {
    /// Runs a job. Returns its subject, and the time before the next job on that subject.
    async fn run(&self, subject: Subject, job: Job) -> (Subject, Duration) {
        let (result, rest, rest_after_error) = match &job {
            Job::Task(name, task) => (self.run_task(name, *task).await, Duration::ZERO, STALE_WAIT),
            Job::AskForAdvice(name) => {
                let asked = self.ask_for_advice(name).await;
                (asked, ADVICE_INTERVAL, ADVICE_INTERVAL / 6)
            }
            Job::ReplaceAccount(suffix, old) => {
                let replaced = self.replace_account(suffix, old).await;
                (replaced, Duration::ZERO, RETRY_WAIT)
            }
        };
        let Err(error) = result else {
            return (subject, rest);
        };
        let error = format!("{error:#}");
        tracing::warn!(
            ?subject,
            error,
            "a step for a certificate has failed; retrying"
        );
        (subject, rest_after_error)
    }

    async fn propose(&self, change: Change) -> anyhow::Result<()> {
        let command = Command {
            request: None,
            at: clock::now(),
            by: Actor::Node(self.me),
            change,
        };
        self.raft.propose(&command).await??;
        Ok(())
    }

    async fn record(
        &self,
        name: &DomainName,
        version: u64,
        step: IssuanceStep,
    ) -> anyhow::Result<()> {
        let change = DomainChange::Step(version, Box::new(step));
        self.propose(Change::Domain(name.clone(), change)).await
    }

    fn settings_of(&self, name: &DomainName) -> DomainSettings {
        let settings = self.raft.read(|state| state.domains.get(name).cloned());
        settings.unwrap_or_default()
    }

    fn authority_for(&self, name: &DomainName) -> anyhow::Result<Authority> {
        Ok(self.raft.read(|state| state.authority_for(name).cloned())?)
    }

    async fn run_task(&self, name: &DomainName, task: DomainTask) -> anyhow::Result<()> {
        // A new leader may not have applied the last steps of the former one.
        self.raft.barrier().await?;
        let due = self.raft.read(|state| state.due_domain_tasks(clock::now()));
        if !due.contains(&(name.clone(), task)) {
            return Ok(());
        }

        let settings = self.settings_of(name);
        let version = settings.issuance.version;
        match task {
            DomainTask::Order => self.attempt_order(name, settings).await,
            DomainTask::Warn => self.record(name, version, IssuanceStep::Warn).await,
            DomainTask::Forget => self.record(name, version, IssuanceStep::Forget).await,
        }
    }

    /// Makes one attempt to get a certificate, and records its outcome.
    async fn attempt_order(
        &self,
        name: &DomainName,
        mut settings: DomainSettings,
    ) -> anyhow::Result<()> {
        let authority = self.authority_for(name)?;
        let mut retry_at = None;
        let outcome = match Transport::new(&authority.settings).await {
            Ok(transport) => {
                let outcome = self
                    .order(name, &mut settings, &authority, &transport)
                    .await;
                retry_at = transport.retry_at();
                outcome
            }
            Err(error) => Err(error.into()),
        };

        let version = settings.issuance.version;
        let (reason, is_refusal) = match outcome {
            Ok(issued) => {
                self.record(name, version, issued).await?;
                tracing::info!(domain = %name, "got a certificate");
                return Ok(());
            }
            Err(OrderError::Refused(reason)) => (reason, true),
            Err(OrderError::Interrupted(error)) => {
                (blixard_outbound::excerpt(&format!("{error:#}"), &[]), false)
            }
        };
        if settings.issuance.last_error.as_ref() != Some(&reason) {
            tracing::warn!(domain = %name, reason, "failed to get a certificate; retrying");
        }
        let failure = IssuanceFailure {
            reason,
            is_refusal,
            retry_at,
        };
        self.record(name, version, IssuanceStep::Failed(failure))
            .await
    }

    /// Begins or continues the order of a name. Keeps the version in `settings` equal to that of the state.
    async fn order(
        &self,
        name: &DomainName,
        settings: &mut DomainSettings,
        authority: &Authority,
        transport: &Transport,
    ) -> Result<IssuanceStep, OrderError> {
        let mut open = settings.issuance.order.clone();
        open.take_if(|open| open.account != authority.account.url);
        if open.is_none() {
            // The check also gives the proxies the time to learn a new account.
            let subnet = self.raft.read(|state| state.network.subnet());
            let checked = dns_check::check(name, &authority.account.thumbprint, subnet).await;
            if settings.needs_dns_check(clock::now()) {
                checked?;
            }
            sleep(ROUND_WAIT).await;
        }

        let account = account::open(authority, transport).await?;
        let open = match open {
            Some(open) => open,
            None => {
                let open = order::begin(&account, name, settings.certificate.as_ref()).await?;
                let step = IssuanceStep::Ordered(open.clone());
                let recorded = self.record(name, settings.issuance.version, step).await;
                recorded.context("record the order")?;
                settings.issuance.version += 1;
                open
            }
        };
        let certificate = order::complete(&account, name, &open).await?;
        Ok(IssuanceStep::Issued(certificate))
    }

    async fn ask_for_advice(&self, name: &DomainName) -> anyhow::Result<()> {
        let settings = self.settings_of(name);
        let Some(certificate) = &settings.certificate else {
            return Ok(());
        };
        let authority = self.authority_for(name)?;
        let transport = Transport::new(&authority.settings).await?;
        let account = account::open(&authority, &transport).await?;

        let Some(time) = order::advised_renewal(&account, certificate).await? else {
            return Ok(());
        };
        let step = IssuanceStep::RenewAt(time);
        self.record(name, settings.issuance.version, step).await
    }

    /// Replaces an account whose key a removed host knows. A new account needs no change of a key, which a crash could
    /// leave half done.
    async fn replace_account(&self, suffix: &str, old: &Authority) -> anyhow::Result<()> {
        let new = account::create_account(&old.settings).await?;
        let change = AuthorityChange::ReplaceAccount(old.account.url.clone(), new);
        self.propose(Change::Authority(suffix.to_owned(), Box::new(change)))
            .await?;
        account::deactivate(old.clone()).await;
        Ok(())
    }
}
