//! Decides when the leader orders a certificate, and records its steps.
//!
//! ```text
//! due ──Ordered──► order is open ──Issued──► certificate ──renewal time──► due
//!  ▲                    │
//!  └──── backoff ◄──Failed
//! ```
//!
//! The key and the URL of an order are committed before the CA can issue anything. A new leader continues that order,
//! so a change of the leader costs no second certificate. Each step names the version of the issuance that its leader
//! has read, so the step of a former leader has no effect.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::authority::URL_BYTES_MAX;
use super::record::{DomainCertificate, DomainSettings, PrivateKey};
use super::refusal::DomainRefusal;
use crate::limits::{self, CERTIFICATE_BYTES_MAX, Checked};
use crate::notification::Topic;
use crate::vm::{DomainName, DomainProtocol};
use crate::{State, UnixMs};

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
/// First wait after a refusal by the CA. Let's Encrypt allows five failed validations of a name in an hour.
const BACKOFF_MS_FIRST: u64 = 15 * MINUTE_MS;
/// Shortest wait after any failure.
const BACKOFF_MS_MIN: u64 = 5000;
/// Least time between two certificates of a name, unless a user asks for one.
const ORDER_INTERVAL_MS: u64 = DAY_MS;
/// Orders of one name in an hour, whatever users ask for. All projects share the limits of an account.
const ORDERS_PER_HOUR_MAX: usize = 4;
/// Longest wait that a CA can ask for. The weekly limits of Let's Encrypt need that.
const RETRY_AFTER_MS_MAX: u64 = 7 * DAY_MS;
/// Time for which a failed check of DNS keeps a first order back. Split DNS can mislead that check.
const DNS_CHECK_MS: u64 = HOUR_MS;
/// Time before its expiry at which a certificate without renewal causes a notification.
const EXPIRY_WARNING_MS: u64 = 14 * DAY_MS;
const TEXT_BYTES_MAX: usize = 2048;

/// Plan for a certificate that the cluster has ordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Renewal {
    /// Time at which the leader orders the next one.
    pub at: UnixMs,
    /// URL of the account that has ordered it.
    pub account: String,
}

/// Order that the CA has accepted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenOrder {
    /// URL of the order.
    pub url: String,
    /// URL of its account.
    pub account: String,
    /// Key of the certificate, in PEM.
    pub key: PrivateKey,
}

/// Progress of a domain towards its next certificate.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Issuance {
    /// Number that rises with each change.
    pub version: u64,
    /// Order that the next attempt continues.
    pub order: Option<OpenOrder>,
    /// Reason why the last attempt has failed.
    pub last_error: Option<String>,
    /// True if a certificate is due whatever its renewal time says.
    is_requested: bool,
    /// Refusals by the CA since the last certificate.
    refusals: u32,
    failing_since: Option<UnixMs>,
    backoff_ends_at: UnixMs,
    /// Time before which the CA takes no request. No user can shorten it.
    rate_limit_ends_at: UnixMs,
    /// Times of the last orders, the oldest first.
    ordered_at: Vec<UnixMs>,
    has_warned: bool,
}

/// Failed attempt to get a certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuanceFailure {
    /// Cause, for people.
    pub reason: String,
    /// True if the CA has refused. That ends the order, and may count against the CA's limits.
    pub is_refusal: bool,
    /// Time before which the CA has asked not to try again.
    pub retry_at: Option<UnixMs>,
}

/// Step of the leader for one domain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum IssuanceStep {
    /// The CA has accepted an order.
    Ordered(OpenOrder),
    /// The CA has issued the certificate.
    Issued(DomainCertificate),
    /// The attempt has failed.
    Failed(IssuanceFailure),
    /// The CA suggests another time for the renewal.
    RenewAt(UnixMs),
    /// Queues a notification about the certificate.
    Warn,
    /// Deletes the rest of a name that no VM has.
    Forget,
}

/// Work of the leader that is due for a domain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DomainTask {
    /// Begins or continues an order.
    Order,
    /// Proposes [`IssuanceStep::Warn`].
    Warn,
    /// Proposes [`IssuanceStep::Forget`].
    Forget,
}

impl Issuance {
    /// Returns the earliest time of the next attempt.
    pub fn next_attempt_at(&self) -> UnixMs {
        let earliest = self.backoff_ends_at.max(self.rate_limit_ends_at);
        if self.order.is_none() && self.ordered_at.len() >= ORDERS_PER_HOUR_MAX {
            return earliest.max(self.ordered_at[0].plus_ms(HOUR_MS));
        }
        earliest
    }

    fn count_order(&mut self, at: UnixMs) {
        if self.ordered_at.len() >= ORDERS_PER_HOUR_MAX {
            self.ordered_at.remove(0);
        }
        self.ordered_at.push(at);
    }

    /// Returns true if forgetting the name would shorten no limit.
    fn is_over(&self, now: UnixMs) -> bool {
        let mut orders = self.ordered_at.iter();
        self.rate_limit_ends_at <= now && orders.all(|at| now.since_ms(*at) >= HOUR_MS)
    }

    pub(super) fn request(&mut self) {
        self.is_requested = true;
        self.end_backoff();
    }

    pub(super) fn end_backoff(&mut self) {
        self.backoff_ends_at = UnixMs::default();
    }

    /// Also voids the steps of an attempt that is in progress.
    pub(super) fn drop_order(&mut self) {
        self.order = None;
        self.version += 1;
    }
}

impl DomainSettings {
    /// Returns true if the name needs a certificate now, or has been asked to get one.
    pub fn wants_certificate(&self, now: UnixMs) -> bool {
        let Some(certificate) = &self.certificate else {
            return true;
        };
        let renewal = certificate.renewal.as_ref();
        self.issuance.is_requested || renewal.is_some_and(|renewal| renewal.at <= now)
    }

    /// Returns true if the leader orders only after the name has led to a proxy.
    pub fn needs_dns_check(&self, now: UnixMs) -> bool {
        let failing_since = self.issuance.failing_since.unwrap_or(now);
        self.certificate.is_none() && now.since_ms(failing_since) < DNS_CHECK_MS
    }

    /// Returns the problem that users have to hear of. `can_order` is [`State::can_order`] of the name.
    pub fn problem(&self, can_order: bool, now: UnixMs) -> Option<String> {
        let expires_at = self
            .certificate
            .as_ref()
            .map(|certificate| certificate.expires_at);
        if let Some(since) = self.issuance.failing_since
            && let Some(reason) = &self.issuance.last_error
            && can_order
        {
            // A certificate of a few days leaves no day for retries.
            let delay_ms = expires_at.map_or(DAY_MS, |end| DAY_MS.min(end.since_ms(since) / 4));
            if now.since_ms(since) >= delay_ms {
                return Some(format!("it cannot get a new certificate: {reason}"));
            }
        }

        let certificate = self.certificate.as_ref()?;
        let left_ms = certificate.expires_at.since_ms(now);
        let is_renewed = can_order && certificate.renewal.is_some();
        if is_renewed || left_ms > EXPIRY_WARNING_MS {
            return None;
        }
        if left_ms == 0 {
            return Some("its certificate has expired".to_owned());
        }
        let days = left_ms.div_ceil(DAY_MS);
        Some(format!(
            "its certificate expires within {days} days, and is not renewed"
        ))
    }

    /// Returns true if a name without VMs has nothing that a user could miss.
    fn is_leftover(&self, now: UnixMs) -> bool {
        let is_useless = |certificate: &DomainCertificate| {
            certificate.renewal.is_some() && certificate.expires_at <= now
        };
        self.health_path.is_none()
            && self.certificate.as_ref().is_none_or(is_useless)
            && self.issuance.is_over(now)
    }

    fn record_failure(&mut self, failure: &IssuanceFailure, at: UnixMs) {
        let issuance = &mut self.issuance;
        let mut wait_ms = MINUTE_MS;
        // An order that has made no progress for a day is given up.
        let failing_ms = at.since_ms(issuance.failing_since.unwrap_or(at));
        if failure.is_refusal || issuance.order.is_some() && failing_ms >= DAY_MS {
            if issuance.order.is_none() {
                issuance.count_order(at);
            }
            wait_ms = DAY_MS.min(BACKOFF_MS_FIRST << issuance.refusals.min(10));
            issuance.refusals = issuance.refusals.saturating_add(1);
            issuance.order = None;
        }
        // A certificate that is still valid gets at least ten more attempts.
        if let Some(certificate) = &self.certificate
            && certificate.expires_at > at
        {
            wait_ms = wait_ms.min(certificate.expires_at.since_ms(at) / 10);
        }
        issuance.backoff_ends_at = at.plus_ms(wait_ms.max(BACKOFF_MS_MIN));

        if let Some(retry_at) = failure.retry_at {
            issuance.rate_limit_ends_at = retry_at.min(at.plus_ms(RETRY_AFTER_MS_MAX));
        }
        issuance.failing_since.get_or_insert(at);
        issuance.last_error = Some(failure.reason.clone());
    }
}

impl State {
    /// Returns the names of VMs for which the proxy ends TLS, and so needs a certificate.
    pub fn terminated_domains(&self) -> BTreeSet<DomainName> {
        let routes = self.domain_routes().into_iter().map(|(_, route)| route);
        routes
            .filter(|route| route.protocol != DomainProtocol::Tls)
            .map(|route| route.name)
            .collect()
    }

    /// Returns true if a CA has the name, and the cluster has a usable account there.
    pub fn can_order(&self, name: &DomainName) -> bool {
        let authority = self.authority_for(name);
        authority.is_ok_and(|authority| !authority.is_exposed)
    }

    /// Returns the work of the leader that is due.
    pub fn due_domain_tasks(&self, now: UnixMs) -> Vec<(DomainName, DomainTask)> {
        let mut tasks = Vec::new();
        let used = self.terminated_domains();
        for (name, settings) in &self.domains {
            if !used.contains(name) && settings.is_leftover(now) {
                tasks.push((name.clone(), DomainTask::Forget));
            }
        }

        let unset = DomainSettings::default();
        for name in used {
            let settings = self.domains.get(&name).unwrap_or(&unset);
            let can_order = self.can_order(&name);
            if !settings.issuance.has_warned && settings.problem(can_order, now).is_some() {
                tasks.push((name, DomainTask::Warn));
            } else if can_order
                && settings.wants_certificate(now)
                && settings.issuance.next_attempt_at() <= now
            {
                tasks.push((name, DomainTask::Order));
            }
        }
        tasks
    }
}

/// Queues a notification about a domain. Released clients cannot decode a new topic, so it has that of failed VMs.
fn notify(state: &mut State, name: &DomainName, is_resolved: bool, text: &str, at: UnixMs) {
    let subject = (Topic::VmFailed, is_resolved, None, None);
    let text = format!("domain {name}: {text}");
    state.notifications.add(at, subject, text);
}

/// Gives a name its next certificate, which ends all attempts and problems.
pub(super) fn install(
    state: &mut State,
    name: &DomainName,
    certificate: &DomainCertificate,
    at: UnixMs,
) -> Checked {
    for pem in [&certificate.chain_pem, &certificate.key.0] {
        limits::at_most("bytes of a chain or key", pem.len(), CERTIFICATE_BYTES_MAX)?;
    }
    limits::at_most(
        "bytes of an issuer",
        certificate.issuer.len(),
        TEXT_BYTES_MAX,
    )?;

    let settings = state.domains.entry(name.clone()).or_default();
    let had_warned = settings.issuance.has_warned;
    settings.certificate = Some(certificate.clone());
    settings.issuance = Issuance {
        version: settings.issuance.version + 1,
        rate_limit_ends_at: settings.issuance.rate_limit_ends_at,
        ordered_at: std::mem::take(&mut settings.issuance.ordered_at),
        ..Issuance::default()
    };
    if had_warned {
        notify(state, name, true, "it has a new certificate", at);
    }
    Ok(())
}

pub(super) fn advance(
    state: &mut State,
    name: &DomainName,
    version: u64,
    step: &IssuanceStep,
    at: UnixMs,
) -> Checked {
    let known = state.domains.get(name);
    let mut settings = known.cloned().unwrap_or_default();
    let is_used = state.terminated_domains().contains(name);
    if settings.issuance.version != version || !(is_used || known.is_some()) {
        return Err(DomainRefusal::StepIsStale.into());
    }

    match step {
        IssuanceStep::Ordered(order) => {
            for text in [&order.url, &order.account, &order.key.0] {
                limits::at_most("bytes in a part of an order", text.len(), URL_BYTES_MAX)?;
            }
            settings.issuance.order = Some(order.clone());
            settings.issuance.count_order(at);
        }
        IssuanceStep::Issued(certificate) => {
            install(state, name, certificate, at)?;
            // A CA that always advises a renewal at once must not cause a loop of orders.
            let pause_ms = ORDER_INTERVAL_MS.min(certificate.expires_at.since_ms(at) / 3);
            let settings = state.domains.entry(name.clone()).or_default();
            settings.issuance.backoff_ends_at = at.plus_ms(pause_ms);
            return Ok(());
        }
        IssuanceStep::Failed(failure) => {
            limits::at_most("bytes of a reason", failure.reason.len(), TEXT_BYTES_MAX)?;
            settings.record_failure(failure, at);
        }
        IssuanceStep::RenewAt(time) => {
            if let Some(certificate) = &mut settings.certificate
                && let Some(renewal) = &mut certificate.renewal
            {
                renewal.at = certificate.expires_at.min(*time);
            }
        }
        IssuanceStep::Warn => {
            if let Some(problem) = settings.problem(state.can_order(name), at) {
                settings.issuance.has_warned = true;
                notify(state, name, false, &problem, at);
            }
        }
        IssuanceStep::Forget => {
            if is_used || !settings.is_leftover(at) {
                return Err(DomainRefusal::StepIsStale.into());
            }
            state.domains.remove(name);
            return Ok(());
        }
    }
    settings.issuance.version += 1;
    state.domains.insert(name.clone(), settings);
    Ok(())
}
