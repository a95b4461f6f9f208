//! Lookup of peers in the Mainline DHT, the one of BitTorrent. Nodes that are configured to do so publish their
//! addresses there, signed with their key.
//!
//! A lookup sends dozens of packets to hosts all over the world, and an unreachable peer is dialled every few
//! seconds. So the result of a lookup is kept for a while, also when it found nothing.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use blixard_core::EndpointId;
use futures::StreamExt;
use futures::stream::BoxStream;
use iroh::TransportAddr;
use iroh::address_lookup::{
    AddrFilter, AddressLookup, EndpointData, EndpointInfo, Error, Item, MemoryLookup,
};
use iroh_mainline_address_lookup::DhtAddressLookup;
use n0_mainline::DhtBuilder;
use parking_lot::Mutex;

use super::{Transport, host_addresses};

/// Time for which the result of a lookup is kept.
const LOOKUP_KEPT: Duration = Duration::from_secs(30);

/// Maximum number of addresses in this endpoint's record. The record has 1000 bytes, and an IPv6 address takes up to
/// 66.
const PUBLISHED_MAX: usize = 12;

/// Selects the addresses to publish: the relay, and the direct addresses that most hosts can reach.
fn worth_publishing(known: &EndpointData, interfaces: &BTreeMap<IpAddr, bool>) -> EndpointData {
    let mut direct: Vec<SocketAddr> = known.ip_addrs().copied().collect();
    host_addresses::sort_by_reach(&mut direct, interfaces);
    direct.truncate(PUBLISHED_MAX);
    let relay = known
        .relay_urls()
        .take(1)
        .cloned()
        .map(TransportAddr::Relay);
    relay
        .chain(direct.into_iter().map(TransportAddr::Ip))
        .collect()
}

/// For each key, the time of the last lookup and its result.
type Outcomes = BTreeMap<iroh::EndpointId, (Instant, Option<Item>)>;

#[derive(Debug)]
struct Lookup {
    dht: DhtAddressLookup,
    outcomes: Arc<Mutex<Outcomes>>,
    /// None when this endpoint publishes nothing.
    record: Option<RecordCheck>,
}

/// Detects records that cannot be encoded. The library drops them, and the default log filter hides its warning.
#[derive(Debug)]
struct RecordCheck {
    key: iroh::SecretKey,
    /// True when the last record could not be encoded.
    has_failed: AtomicBool,
}

impl RecordCheck {
    /// Returns the reason why a record with this data cannot be encoded. None when it can, or when the record before it
    /// failed too.
    fn new_problem(&self, data: &EndpointData) -> Option<String> {
        let info = EndpointInfo::from_parts(self.key.public(), data.clone());
        let failure = info.to_pkarr_signed_packet(&self.key, 0).err();
        let had_failed = self.has_failed.swap(failure.is_some(), Ordering::Relaxed);
        if had_failed {
            return None;
        }
        failure.map(|error| format!("{error:#}"))
    }
}

impl AddressLookup for Lookup {
    fn publish(&self, data: &EndpointData) {
        let Some(record) = &self.record else { return };
        let data = worth_publishing(data, &host_addresses::interfaces());
        if let Some(error) = record.new_problem(&data) {
            // The number of addresses is limited, so only the URL can be too long.
            tracing::warn!(
                error,
                "failed to publish this node's addresses in the DHT: use a relay with a shorter URL"
            );
        }
        self.dht.publish(&data);
    }

    fn resolve(&self, id: iroh::EndpointId) -> Option<BoxStream<'static, Result<Item, Error>>> {
        {
            let mut outcomes = self.outcomes.lock();
            outcomes.retain(|_, (at, _)| at.elapsed() < LOOKUP_KEPT);
            if let Some((_, found)) = outcomes.get(&id) {
                return found
                    .clone()
                    .map(|item| futures::stream::iter([Ok(item)]).boxed());
            }
            outcomes.insert(id, (Instant::now(), None));
        }
        let outcomes = self.outcomes.clone();
        let record_outcome = move |found: &Result<Item, Error>| {
            if let Ok(item) = found {
                let mut outcomes = outcomes.lock();
                outcomes.insert(id, (Instant::now(), Some(item.clone())));
            }
        };
        Some(self.dht.resolve(id)?.inspect(record_outcome).boxed())
    }
}

impl Transport {
    /// Starts to look up peers in the DHT. `bootstrap` names its first nodes; when it is empty, the public ones are
    /// used. With `is_published`, this endpoint publishes its own addresses too.
    ///
    /// # Errors
    /// When no socket can be opened for the DHT, or the endpoint is closed.
    pub fn join_dht(&self, bootstrap: &[String], is_published: bool) -> anyhow::Result<()> {
        let mut dht = DhtBuilder::default();
        if !bootstrap.is_empty() {
            dht.bootstrap(bootstrap);
        }
        // `Lookup` selects the addresses.
        let mut lookup = DhtAddressLookup::builder()
            .dht_builder(dht)
            .addr_filter(AddrFilter::unfiltered());
        let key = is_published.then(|| self.inner.endpoint.secret_key().clone());
        if let Some(key) = &key {
            lookup = lookup.secret_key(key.clone());
        }
        let dht = lookup.build().context("open a socket for the DHT")?;
        let lookups = self
            .inner
            .endpoint
            .address_lookup()
            .context("look up addresses in the DHT")?;
        let record = key.map(|key| RecordCheck {
            key,
            has_failed: AtomicBool::new(false),
        });
        lookups.add(Lookup {
            dht,
            outcomes: Arc::default(),
            record,
        });
        Ok(())
    }

    /// Looks up the addresses of a key by mDNS and in the DHT, and returns them with the source, `mdns` or `dht`.
    /// Leaves out the addresses that were stored by [`Self::learn`].
    pub async fn looked_up(
        &self,
        key: EndpointId,
        time_limit: Duration,
    ) -> Vec<(&'static str, Vec<SocketAddr>)> {
        let (Ok(lookups), Ok(id)) = (
            self.inner.endpoint.address_lookup(),
            iroh::EndpointId::from_bytes(&key.0),
        ) else {
            return vec![];
        };
        let found = lookups
            .resolve(id)
            .take_until(tokio::time::sleep(time_limit))
            .filter_map(|found| async {
                let item = found.ok()?.ok()?;
                if item.provenance() == MemoryLookup::PROVENANCE {
                    return None;
                }
                // The library names this source after the format of its records.
                let by = if item.provenance() == "pkarr" {
                    "dht"
                } else {
                    item.provenance()
                };
                Some((by, item.ip_addrs().copied().collect()))
            });
        found.collect().await
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn known(addresses: impl IntoIterator<Item = String>, relay: &str) -> EndpointData {
        let direct = addresses
            .into_iter()
            .map(|text| TransportAddr::Ip(text.parse().unwrap()));
        direct
            .chain([TransportAddr::Relay(relay.parse().unwrap())])
            .collect()
    }

    #[test]
    fn a_host_with_many_addresses_publishes_the_most_useful_ones() {
        let bridges = (0..28).map(|number| format!("10.{number}.0.1:7001"));
        let useful =
            ["192.0.2.1:7001", "[2001:db8::1]:7001", "192.168.1.2:7001"].map(str::to_owned);
        let known = known(bridges.chain(useful.clone()), "https://relay.example.org");
        let interfaces = known
            .ip_addrs()
            .map(|address| (address.ip(), address.to_string() == useful[2]))
            .collect();
        let published = worth_publishing(&known, &interfaces);
        assert_eq!(
            (published.relay_urls().count(), published.ip_addrs().count()),
            (1, PUBLISHED_MAX)
        );
        assert_eq!(
            published
                .ip_addrs()
                .take(3)
                .map(ToString::to_string)
                .collect::<Vec<_>>(),
            useful
        );
    }

    #[test]
    fn a_record_fits_the_longest_addresses_and_a_too_long_url_is_reported_once() {
        let check = RecordCheck {
            key: iroh::SecretKey::from_bytes(&[1; 32]),
            has_failed: AtomicBool::new(false),
        };
        let problem = |relay: &str| {
            let longest = (10..38)
                .map(|number| format!("[2001:db8:1111:2222:3333:4444:5555:66{number}]:65535"));
            check.new_problem(&worth_publishing(&known(longest, relay), &BTreeMap::new()))
        };
        let too_long = format!("https://relay.example.org/{}", "a".repeat(300));
        assert_eq!(problem("https://relay.example.org"), None);
        assert!(problem(&too_long).is_some());
        assert_eq!(problem(&too_long), None);
        assert_eq!(problem("https://relay.example.org"), None);
        assert!(
            problem(&too_long).is_some(),
            "a new problem was not reported"
        );
    }
}
