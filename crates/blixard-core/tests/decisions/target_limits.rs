//! Rate limits of targets, and their hours.

use blixard_core::{Change, ErrorCode, FeatureLevel, Hours, State, TargetLimit, UnixMs};

use crate::disks::raise_to;
use crate::generator::{by_user, cluster};
use crate::points::{add_nas, nas};

const RATE: u64 = 2 << 20;
/// Midnight in UTC of 15 January 2027, and of 15 July 2027.
const WINTER_S: u64 = 1_799_971_200;
const SUMMER_S: u64 = 1_815_609_600;

pub(crate) fn limit_nas(bytes_per_s: u64, hours: &str) -> Change {
    Change::LimitTarget {
        name: nas(),
        limit: Some(TargetLimit::new(bytes_per_s, Some(hours.parse().unwrap()))),
    }
}

fn is_limited(hours: &str, midnight_s: u64, hour: u64, minute: u64) -> bool {
    let limit = TargetLimit::new(RATE, Some(hours.parse().unwrap()));
    let at = UnixMs((midnight_s + hour * 3600 + minute * 60) * 1000);
    limit.bytes_per_s_at(at) == Some(RATE)
}

#[test]
fn a_limit_holds_from_the_start_of_its_hours_until_their_end() {
    for (hours, midnight_s, hour, minute, expected) in [
        ("08:00-23:00", WINTER_S, 7, 59, false),
        ("08:00-23:00", WINTER_S, 8, 0, true),
        ("08:00-23:00", WINTER_S, 22, 59, true),
        ("08:00-23:00", WINTER_S, 23, 0, false),
        ("22:00-06:00", WINTER_S, 23, 30, true),
        ("22:00-06:00", WINTER_S, 5, 59, true),
        ("22:00-06:00", WINTER_S, 12, 0, false),
        ("18:00-24:00", WINTER_S, 23, 59, true),
        ("18:00-24:00", WINTER_S, 0, 0, false),
        ("08:00-23:00 Europe/Berlin", WINTER_S, 6, 30, false),
        ("08:00-23:00 Europe/Berlin", WINTER_S, 7, 0, true),
        ("08:00-23:00 Europe/Berlin", SUMMER_S, 6, 30, true),
    ] {
        let found = is_limited(hours, midnight_s, hour, minute);
        assert_eq!(found, expected, "{hours} at {hour}:{minute}");
    }
    assert_eq!(
        TargetLimit::new(RATE, None).bytes_per_s_at(UnixMs(0)),
        Some(RATE)
    );
}

#[test]
fn hours_have_one_text_and_wrong_ones_get_advice() {
    for (given, text) in [
        (" 8:00-23:00 utc", "08:00-23:00"),
        ("22:00-6:30 europe/berlin", "22:00-06:30 Europe/Berlin"),
    ] {
        assert_eq!(given.parse::<Hours>().unwrap().to_string(), text);
    }
    for (given, advice) in [
        ("8-23", "such as 08:00-23:00"),
        ("08:00-25:00", "such as 08:00-23:00"),
        ("08:00", "such as 08:00-23:00"),
        ("00:00-24:00", "choose two different times"),
        ("08:00-23:00 Mars/Olympus", "use one like Europe/Berlin"),
    ] {
        let error = given.parse::<Hours>().unwrap_err();
        assert!(error.contains(advice), "{given}: {error}");
    }

    // A later release may know the zone, and each node must decode its commands.
    serde_json::from_str::<Hours>("\"08:00-23:00 Mars/Olympus\"").unwrap();
}

#[test]
fn a_limit_outlasts_new_credentials_and_ends_with_its_target() {
    let mut state = cluster(2);
    raise_to(&mut state, FeatureLevel::FIFTH);
    let mut ask = |change| {
        let outcome = state.apply(&by_user(5_000, change));
        assert_eq!(state.check(), Ok(()));
        assert_eq!(State::decode(&state.encode()).as_ref(), Ok(&state));
        outcome
            .map(|_| state.target_limit(&nas()).is_some())
            .map_err(|rejection| rejection.explain().code)
    };
    let limit = limit_nas(RATE, "08:00-23:00");
    assert_eq!(limit.level(), FeatureLevel::FIFTH);

    assert_eq!(ask(limit.clone()), Err(ErrorCode::NotFound));
    assert_eq!(ask(add_nas()), Ok(false));
    assert_eq!(
        ask(limit_nas(1000, "08:00-23:00")),
        Err(ErrorCode::InvalidRequest)
    );
    assert_eq!(ask(limit.clone()), Ok(true));
    assert_eq!(ask(add_nas()), Ok(true));
    assert_eq!(
        ask(Change::LimitTarget {
            name: nas(),
            limit: None
        }),
        Ok(false)
    );
    assert_eq!(ask(limit), Ok(true));
    assert_eq!(ask(Change::RemoveTarget(nas())), Ok(false));
}
