//! Choice among the open paths of a connection: a direct path if there is one, otherwise the faster of a relay and a
//! route through other members.

use std::time::Duration;

use iroh::endpoint::transports::{FourTuple, PathSelection, PathSelectionContext, PathSelector};

/// Minimum gain for a change to another path of the same kind, so that jitter does not cause changes back and forth.
const GAIN_MIN: Duration = Duration::from_millis(5);
/// Advantage of IPv6 over IPv4, because it passes fewer NATs.
const V6_ADVANTAGE: Duration = Duration::from_millis(3);

/// Rank of a path. The lowest is the best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// A direct path, with its round trip.
    Direct(Duration),
    /// A path through a relay or other members, with its round trip.
    Helped(Duration),
}

fn rank(path: &FourTuple, round_trip: Duration) -> Rank {
    match path {
        FourTuple::Ip { remote, .. } if remote.is_ipv4() => Rank::Direct(round_trip + V6_ADVANTAGE),
        FourTuple::Ip { .. } => Rank::Direct(round_trip),
        FourTuple::Relay { .. } | FourTuple::Custom { .. } => Rank::Helped(round_trip),
    }
}

/// Returns true when a connection should leave its current path for another one.
fn is_better(other: Rank, current: Option<Rank>) -> bool {
    match (other, current) {
        (_, None) => true,
        (Rank::Direct(other), Some(Rank::Direct(current)))
        | (Rank::Helped(other), Some(Rank::Helped(current))) => other + GAIN_MIN <= current,
        (other, Some(current)) => other < current,
    }
}

#[derive(Debug)]
pub(crate) struct DirectFirst;

impl PathSelector for DirectFirst {
    fn select(&self, context: &PathSelectionContext<'_>) -> PathSelection {
        let ranked = || {
            // A path that is closing has no statistics.
            context.paths().filter_map(|path| {
                let rank = rank(path.network_path(), path.stats()?.rtt);
                Some((rank, path))
            })
        };
        let current = context.current();
        let current = ranked()
            .filter(|(_, path)| Some(path.network_path()) == current)
            .map(|(rank, _)| rank)
            .min();
        let mut selection = PathSelection::none();
        if let Some((rank, best)) = ranked().min_by_key(|(rank, _)| *rank)
            && is_better(rank, current)
        {
            selection.set(&best);
        }
        selection
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use iroh_base::CustomAddr;

    use super::*;

    #[test]
    fn direct_paths_are_preferred_and_then_faster_paths() {
        let ms = Duration::from_millis;
        let direct = |port: u16| FourTuple::Ip {
            remote: ([192, 0, 2, 1], port).into(),
            local: None,
        };
        let sixth = FourTuple::Ip {
            remote: "[2001:db8::1]:1".parse().unwrap(),
            local: None,
        };
        let through = FourTuple::Custom {
            remote: CustomAddr::from_parts(1, &[1]),
            local: None,
        };
        let key = iroh::SecretKey::from_bytes(&[1; 32]).public();
        let url = "https://relay.example".parse().unwrap();
        let relay = FourTuple::Relay {
            url,
            endpoint_id: key,
        };
        let goes = |from: (&FourTuple, u64), to: (&FourTuple, u64)| {
            is_better(rank(to.0, ms(to.1)), Some(rank(from.0, ms(from.1))))
        };
        assert!(goes((&through, 1), (&direct(1), 300)) && !goes((&direct(1), 300), (&through, 1)));
        assert!(goes((&through, 40), (&relay, 20)) && goes((&relay, 40), (&through, 20)));
        assert!(
            !goes((&relay, 40), (&through, 38)),
            "changed the path for a gain below the minimum"
        );
        assert!(
            !goes((&direct(1), 20), (&direct(2), 16)) && goes((&direct(1), 20), (&direct(2), 15))
        );
        assert!(goes((&direct(1), 20), (&sixth, 18)));
        assert!(is_better(rank(&through, ms(500)), None));
    }
}
