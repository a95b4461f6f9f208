//! Chooses the key exchange of the endpoint, and of the TLS servers of relays and dashboards.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

/// Returns the algorithms of TLS, with the curves of all releases.
///
/// rustls chooses P-384 whenever both sides have it, although that curve is the slowest. It stays all the same: iroh
/// reaches relays with these algorithms too, and a hardened web server in front of a relay may accept no other curve.
///
/// `serving.rs` chooses the threads and the settings of a connection by the protocol's name in its first packet.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    #[expect(
        deprecated,
        reason = "a post-quantum key does not fit into that packet"
    )]
    Arc::new(rustls::crypto::ring::default_provider())
}

#[cfg(test)]
mod tests {
    use rustls::NamedGroup::{X25519, secp256r1, secp384r1};

    use super::*;

    /// With another first curve, each connection between two nodes would need a further round trip.
    #[test]
    fn all_released_curves_are_offered_and_the_first_is_the_one_that_rustls_chooses() {
        let names = Vec::from_iter(provider().kx_groups.iter().map(|group| group.name()));
        assert_eq!(names, [secp384r1, X25519, secp256r1]);
    }
}
