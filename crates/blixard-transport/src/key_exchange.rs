//! Chooses the key exchange of the endpoint, and of the TLS servers of relays and dashboards.

use std::sync::Arc;

use rustls::NamedGroup;
use rustls::crypto::CryptoProvider;

/// Returns the algorithms of TLS, with X25519 as the first key exchange.
///
/// `serving.rs` chooses the threads and the settings of a connection by the protocol's name in its first packet.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    #[expect(
        deprecated,
        reason = "a post-quantum key does not fit into that packet"
    )]
    let mut provider = rustls::crypto::ring::default_provider();
    // rustls prefers P-384. That curve is slow, and a client that has sent another key needs a further round trip.
    provider
        .kx_groups
        .retain(|group| group.name() != NamedGroup::secp384r1);
    Arc::new(provider)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_key_exchange_is_that_of_all_releases() {
        let names = Vec::from_iter(provider().kx_groups.iter().map(|group| group.name()));
        assert_eq!(names, [NamedGroup::X25519, NamedGroup::secp256r1]);
    }
}
