//! Relays: the choice of a relay for this endpoint, and the relay server.
//!
//! A relay forwards encrypted packets between two endpoints that cannot reach each other directly. Each endpoint
//! keeps a connection to one relay, its home relay, at which others reach it. To dial a peer, it also connects to the
//! peer's home relay. iroh chooses the fastest relay as the home. This module decides which relays it chooses from,
//! and replaces a home relay that does not answer.

mod authorities;
mod proxy;
mod server;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use blixard_core::SecretHash;
use iroh::defaults::prod;
use iroh::{RelayConfig, RelayUrl, Watcher};
use parking_lot::{Mutex, MutexGuard};

use super::Transport;
pub(super) use authorities::authorities;
use blixard_runtime::backoff;
use proxy::Proxy;
#[doc(hidden)]
pub use server::RelayPort as Door;
pub use server::{Certificate, RelayPort, listen, serve};

/// Time without an answer after which the home relay is replaced. That is two seconds less than the idle time-out of
/// the connections through the relay.
const HOME_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for which a silent home relay is not used again, if there are others.
const PAUSE: Duration = Duration::from_secs(60);
/// Time without an answer after which the home relay is no longer announced. So all nodes forget a relay that is gone
/// for good.
const GONE_AFTER: Duration = Duration::from_secs(30);
/// First wait before a node that reaches none of its relays tries them again. It doubles each time.
const RETRY_MIN: Duration = Duration::from_secs(3);
/// Longest wait before the next try.
const RETRY_MAX: Duration = Duration::from_secs(30);
/// Maximum number of relays to choose from, besides those of tickets. The endpoint measures each of them regularly.
const RELAYS_MAX: usize = 6;

/// Public relays that the developers of iroh run.
pub fn public_relays() -> Vec<String> {
    prod::default_relay_map()
        .urls::<Vec<_>>()
        .iter()
        .map(ToString::to_string)
        .collect()
}

/// Derives the pass that admits a joining node to the relays of a cluster. Any holder of the ticket can compute it,
/// but it does not reveal the secret of the ticket. So it may be sent over an unencrypted connection.
pub fn pass(secret: &SecretHash) -> String {
    let key = blake3::derive_key("blixard relay pass 1", &secret.0);
    data_encoding::HEXLOWER.encode(&key)
}

/// The relays that an endpoint chooses from.
#[derive(Debug, Default)]
pub(super) struct Relays {
    /// Proxy for connections to relays. `None` when relays are disabled.
    proxy: Option<Proxy>,
    selection: Mutex<RelaySelection>,
}

#[derive(Debug, Default)]
struct RelaySelection {
    /// Relays that the endpoint knows.
    used: BTreeSet<RelayUrl>,
    /// Relays of the ticket with which this node joins, and the pass for each.
    passes: BTreeMap<RelayUrl, String>,
    /// Relays that did not answer, and the time until which they are not used.
    paused: BTreeMap<RelayUrl, Instant>,
    /// The home relay while it does not answer, and the time at which its silence began.
    silent: Option<(RelayUrl, Instant)>,
    /// Last home relay that answered.
    answered: Option<RelayUrl>,
    /// Number of tries while no relay answers, and the time of the next one.
    retries: (u32, Option<Instant>),
}

/// Changes to pass to the endpoint.
#[derive(Debug, Default, PartialEq, Eq)]
struct Changes {
    gone: Vec<RelayUrl>,
    /// New relays. To make the endpoint try all relays again, one of the known ones is added again.
    new: Vec<RelayUrl>,
}

impl RelaySelection {
    /// Updates the choice. `named` are the relays to choose from, and `home` is the current home relay, with `true`
    /// if it is connected.
    fn update(
        &mut self,
        named: BTreeSet<RelayUrl>,
        home: Option<(RelayUrl, bool)>,
        now: Instant,
    ) -> Changes {
        let has_no_home = home.is_none();
        if let Some((home, true)) = &home {
            self.answered = Some(home.clone());
        }
        self.silent = match (home, self.silent.take()) {
            (Some((home, false)), Some((before, since))) if before == home => Some((before, since)),
            (Some((home, false)), _) => Some((home, now)),
            (Some((_, true)) | None, _) => None,
        };
        let mut wanted = named;
        wanted.extend(self.passes.keys().cloned());
        self.paused
            .retain(|relay, until| *until > now && wanted.contains(relay));
        // Pause a silent home relay so that iroh chooses another, but only if another relay is left to choose.
        if let Some((home, since)) = &self.silent
            && now.duration_since(*since) >= HOME_TIMEOUT
            && wanted
                .iter()
                .any(|relay| relay != home && !self.paused.contains_key(relay))
        {
            self.paused.insert(home.clone(), now + PAUSE);
        }
        wanted.retain(|relay| !self.paused.contains_key(relay));
        let mut changes = Changes {
            gone: self.used.difference(&wanted).cloned().collect(),
            new: wanted.difference(&self.used).cloned().collect(),
        };
        self.used = wanted;
        let (times, next) = self.retries;
        if !has_no_home || !changes.new.is_empty() {
            self.retries = (0, Some(now + RETRY_MIN));
        } else if next.is_none_or(|next| next <= now) {
            // The endpoint also tries again by itself, but rarely. It would find a relay that was started after this
            // node only much later.
            changes.new.extend(self.used.first().cloned());
            self.retries = (
                times + 1,
                Some(now + backoff::after(times + 1, RETRY_MIN, RETRY_MAX)),
            );
        }
        changes
    }

    /// Returns true when a home relay may be announced to other nodes.
    fn may_announce(&self, home: &RelayUrl, now: Instant) -> bool {
        let is_gone = match &self.silent {
            Some((silent, since)) => silent == home && now.duration_since(*since) >= GONE_AFTER,
            None => false,
        };
        self.used.contains(home) && self.answered.as_ref() == Some(home) && !is_gone
    }
}

impl Relays {
    /// Starts the proxy for relays, if they are enabled.
    ///
    /// # Errors
    /// When no port on loopback can be bound.
    pub(super) async fn open(is_on: bool) -> anyhow::Result<Self> {
        let proxy = if is_on {
            Some(Proxy::start().await?)
        } else {
            None
        };
        Ok(Self {
            proxy,
            selection: Mutex::default(),
        })
    }

    /// URL of the proxy through which the endpoint connects to relays. `None` when relays are disabled.
    pub(super) fn proxy_url(&self) -> Option<&str> {
        self.proxy.as_ref().map(|proxy| proxy.url.as_str())
    }

    fn selection(&self) -> MutexGuard<'_, RelaySelection> {
        self.selection.lock()
    }

    /// Returns the relays at which to look for a peer that is not at its known relay, because the peer may have
    /// switched relays. While the home relay of this endpoint answers, only the home relay is returned, because the
    /// other relays may be gone as well.
    pub(super) fn alternatives(&self) -> BTreeSet<RelayUrl> {
        let selection = self.selection();
        if let Some(home) = &selection.answered
            && selection.used.contains(home)
            && selection.silent.is_none()
        {
            return BTreeSet::from([home.clone()]);
        }
        selection.used.clone()
    }
}

/// Creates the endpoint's settings for a relay.
fn config(relay: &RelayUrl, pass: Option<String>) -> RelayConfig {
    // A relay with a certificate also tells endpoints their public address, over QUIC. For any other relay, the
    // endpoint would wait in vain.
    let config = match relay.scheme() {
        "https" => RelayConfig::from(relay.clone()),
        _ => RelayConfig::new(relay.clone(), None),
    };
    match pass {
        Some(pass) => config.with_auth_token(pass),
        None => config,
    }
}

impl Transport {
    /// Returns the home relay of this endpoint, if it answers.
    pub(super) fn home_relay(&self) -> Option<String> {
        let address = self.inner.endpoint.addr();
        let home = address.relay_urls().next()?;
        let selection = self.inner.relays.selection();
        if !selection.may_announce(home, Instant::now()) {
            return None;
        }
        Some(home.to_string())
    }

    /// Sets the relays to choose from, at most [`RELAYS_MAX`], and replaces a home relay that does not answer. To be
    /// called about every second.
    pub async fn tend_relays(&self, named: impl IntoIterator<Item = String>) {
        if self.inner.relays.proxy_url().is_none() {
            return;
        }
        let mut relays = BTreeSet::new();
        for relay in named
            .into_iter()
            .filter_map(|relay| relay.parse::<RelayUrl>().ok())
        {
            if relays.len() < RELAYS_MAX {
                relays.insert(relay);
            }
        }
        let home = self.inner.endpoint.home_relay_status().get();
        let home = home
            .into_iter()
            .next()
            .map(|home| (home.url().clone(), home.is_connected()));
        let changes = self
            .inner
            .relays
            .selection()
            .update(relays, home, Instant::now());
        for relay in changes.gone {
            tracing::info!(%relay, "stopped using a relay that does not answer, or that no member uses any more");
            self.inner.endpoint.remove_relay(&relay).await;
        }
        for relay in changes.new {
            tracing::debug!(%relay, "measuring the round trip to a relay");
            let pass = self.inner.relays.selection().passes.get(&relay).cloned();
            self.inner
                .endpoint
                .insert_relay(relay.clone(), config(&relay, pass).into())
                .await;
        }
    }

    /// Uses a relay of a cluster before this endpoint is a member. The pass comes from the secret of the ticket.
    pub async fn show_pass(&self, relay: &str, secret: &SecretHash) {
        let Ok(relay) = relay.parse::<RelayUrl>() else {
            return;
        };
        let pass = pass(secret);
        let is_new = {
            let mut selection = self.inner.relays.selection();
            selection.used.insert(relay.clone());
            selection
                .passes
                .insert(relay.clone(), pass.clone())
                .as_ref()
                != Some(&pass)
        };
        if self.inner.relays.proxy_url().is_some() && is_new {
            self.inner
                .endpoint
                .insert_relay(relay.clone(), config(&relay, Some(pass)).into())
                .await;
        }
    }

    /// Drops the passes, because a member needs none.
    pub fn forget_passes(&self) {
        self.inner.relays.selection().passes.clear();
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn relay(name: &str) -> RelayUrl {
        format!("http://{name}.example").parse().unwrap()
    }

    fn changes(gone: &[&str], new: &[&str]) -> Changes {
        Changes {
            gone: gone.iter().map(|name| relay(name)).collect(),
            new: new.iter().map(|name| relay(name)).collect(),
        }
    }

    #[test]
    fn an_unanswering_home_relay_is_replaced_if_there_is_another() {
        let mut selection = RelaySelection::default();
        let named = |names: &[&str]| {
            names
                .iter()
                .map(|name| relay(name))
                .collect::<BTreeSet<_>>()
        };
        let start = Instant::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        assert_eq!(
            selection.update(named(&["a", "b"]), None, at(0)),
            changes(&[], &["a", "b"])
        );
        assert_eq!(
            selection.update(named(&["a", "b"]), Some((relay("a"), false)), at(1)),
            changes(&[], &[])
        );
        assert_eq!(
            selection.update(named(&["a", "b"]), Some((relay("a"), true)), at(9)),
            changes(&[], &[]),
            "a relay that answers was removed"
        );
        assert_eq!(
            selection.update(named(&["a", "b"]), Some((relay("a"), false)), at(10)),
            changes(&[], &[])
        );
        assert_eq!(
            selection.update(named(&["a", "b"]), Some((relay("a"), false)), at(13)),
            changes(&["a"], &[])
        );
        assert!(
            !selection.may_announce(&relay("a"), at(13))
                && !selection.may_announce(&relay("b"), at(13)),
            "a relay that does not answer is announced"
        );
        assert_eq!(
            selection.update(named(&["a", "b"]), Some((relay("b"), true)), at(72)),
            changes(&[], &[])
        );
        assert!(selection.may_announce(&relay("b"), at(72)));
        assert_eq!(
            selection.update(named(&["a", "b"]), Some((relay("b"), true)), at(73)),
            changes(&[], &["a"]),
            "a paused relay is not used again"
        );
        assert_eq!(
            selection.update(named(&["a"]), Some((relay("b"), true)), at(74)),
            changes(&["b"], &[]),
            "a relay that no member names is still used"
        );
    }

    #[test]
    fn unanswering_relays_are_retried() {
        let mut selection = RelaySelection::default();
        let start = Instant::now();
        let mut count_retries = |home: Option<(RelayUrl, bool)>| {
            let mut ask = |second| {
                selection.update(
                    [relay("a")].into(),
                    home.clone(),
                    start + Duration::from_secs(second),
                )
            };
            (0..100)
                .filter(|second| !ask(*second).new.is_empty())
                .count()
        };
        assert!((5..20).contains(&count_retries(None)));
        assert_eq!(count_retries(Some((relay("a"), true))), 0);
    }

    #[test]
    fn the_only_relay_is_kept_and_no_longer_announced_when_it_does_not_answer() {
        let mut selection = RelaySelection::default();
        let start = Instant::now();
        selection.update([relay("a")].into(), Some((relay("a"), true)), start);
        for second in 1..100 {
            let now = start + Duration::from_secs(second);
            let changed = selection.update([relay("a")].into(), Some((relay("a"), false)), now);
            assert_eq!(changed, changes(&[], &[]));
            assert_eq!(selection.may_announce(&relay("a"), now), second < 31);
        }
    }
}
