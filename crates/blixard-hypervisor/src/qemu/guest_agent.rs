//! Asks QEMU's agent in a guest for its addresses, and for the progress of cloud-init or the health of a container.

use std::io;

use data_encoding::BASE64;
use serde_json::Value;

use crate::guest::GuestFacts;
use crate::qmp::Session;
use crate::qmp::agent::{
    GuestFileClose, GuestFileOpen, GuestFileRead, GuestNetworkGetInterfaces, Interface,
};

/// File in which cloud-init records its stages.
const STATUS_FILE: &str = "/run/cloud-init/status.json";
/// File in which the init of a container has the result of its health check, as one word.
const HEALTH_FILE: &str = "/run/health";
/// Bytes that are read of a file. That of cloud-init has some hundred, and more with errors.
const STATUS_BYTES_MAX: usize = 256 << 10;
/// Stages of cloud-init, in the order in which they run.
const STAGES: [&str; 4] = ["init-local", "init", "modules-config", "modules-final"];

pub(super) fn facts(agent: &mut Session, is_container: bool) -> io::Result<GuestFacts> {
    let interfaces = agent.execute(&GuestNetworkGetInterfaces {})?;
    if is_container {
        let health = read_file(agent, HEALTH_FILE).ok().and_then(|content| {
            let word = Value::from(String::from_utf8_lossy(&content).trim());
            serde_json::from_value(word).ok()
        });
        return Ok(GuestFacts {
            health,
            ..facts_of(&interfaces, None)
        });
    }

    // The guest may have no cloud-init, and the agents of the RHEL family refuse to read files.
    let status = read_file(agent, STATUS_FILE).ok();
    let status = status.and_then(|content| serde_json::from_slice(&content).ok());
    Ok(facts_of(&interfaces, status.as_ref()))
}

fn read_file(agent: &mut Session, path: &'static str) -> io::Result<Vec<u8>> {
    let handle = agent.execute(&GuestFileOpen { path })?;
    let read = agent.execute(&GuestFileRead {
        handle,
        count: STATUS_BYTES_MAX,
    });
    agent.execute(&GuestFileClose { handle })?;
    BASE64
        .decode(read?.buf_b64.as_bytes())
        .map_err(io::Error::other)
}

pub(crate) fn facts_of(interfaces: &[Interface], status: Option<&Value>) -> GuestFacts {
    let addresses = interfaces
        .iter()
        .flat_map(|interface| &interface.ip_addresses);
    let stages = status.map(|status| STAGES.map(|stage| &status["v1"][stage]));
    let mut errors = stages
        .into_iter()
        .flatten()
        .filter_map(|stage| stage["errors"].as_array())
        .flatten();
    GuestFacts {
        addresses: addresses
            .filter_map(|address| address.ip_address.parse().ok())
            .collect(),
        is_configured: stages.map(|[.., last]| !last["finished"].is_null()),
        configuration_error: errors.find_map(Value::as_str).map(str::to_owned),
        ..GuestFacts::default()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn the_first_error_is_that_of_the_earliest_stage() {
        let addresses = json!([{ "ip-address": "10.0.2.15" }, { "ip-address": "fe80::1%4" }]);
        let interfaces = json!([{ "name": "down" }, { "ip-addresses": addresses }]);
        let interfaces: Vec<Interface> = serde_json::from_value(interfaces).unwrap();
        let mut status = json!({ "v1": {
            "init": { "errors": ["no such user"], "finished": 4.5 },
            "modules-final": { "errors": ["a script failed"], "finished": null },
        } });
        let facts = facts_of(&interfaces, Some(&status));
        assert_eq!(facts.addresses, [std::net::IpAddr::from([10, 0, 2, 15])]);
        assert_eq!(
            (facts.is_configured, facts.configuration_error.as_deref()),
            (Some(false), Some("no such user"))
        );
        status["v1"]["modules-final"]["finished"] = json!(9.5);
        assert_eq!(
            facts_of(&interfaces, Some(&status)).is_configured,
            Some(true)
        );
        assert_eq!(facts_of(&[], None), GuestFacts::default());
    }
}
