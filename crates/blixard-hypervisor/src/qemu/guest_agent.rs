//! Asks QEMU's agent in a guest for its addresses and for the progress of cloud-init.

use std::io;

use data_encoding::BASE64;
use serde_json::{Value, json};

use crate::equipment::GuestFacts;
use crate::qmp::Session;

/// File in which cloud-init records its stages.
const STATUS_FILE: &str = "/run/cloud-init/status.json";
/// Bytes that are read of it. It has some hundred, and more with errors.
const STATUS_BYTES_MAX: usize = 256 << 10;
/// Stages of cloud-init, in the order in which they run.
const STAGES: [&str; 4] = ["init-local", "init", "modules-config", "modules-final"];

pub(super) fn facts(agent: &mut Session) -> io::Result<GuestFacts> {
    let interfaces = agent.execute("guest-network-get-interfaces", json!({}))?;
    // The guest may have no cloud-init, and the agents of the RHEL family refuse to read files.
    let status = read_status(agent).ok();
    Ok(facts_of(&interfaces, status.as_ref()))
}

fn read_status(agent: &mut Session) -> io::Result<Value> {
    let handle = agent.execute("guest-file-open", json!({ "path": STATUS_FILE }))?;
    let read = agent.execute("guest-file-read", json!({ "handle": handle, "count": STATUS_BYTES_MAX }));
    agent.execute("guest-file-close", json!({ "handle": handle }))?;
    let content = BASE64.decode(read?["buf-b64"].as_str().unwrap_or_default().as_bytes()).map_err(io::Error::other)?;
    Ok(serde_json::from_slice(&content)?)
}

pub(crate) fn facts_of(interfaces: &Value, status: Option<&Value>) -> GuestFacts {
    let addresses = items(interfaces).flat_map(|interface| items(&interface["ip-addresses"]));
    let stages = status.map(|status| STAGES.map(|stage| &status["v1"][stage]));
    let mut errors = stages.into_iter().flatten().flat_map(|stage| items(&stage["errors"]));
    GuestFacts {
        addresses: addresses.filter_map(|address| address["ip-address"].as_str()?.parse().ok()).collect(),
        is_configured: stages.map(|[.., last]| !last["finished"].is_null()),
        configuration_error: errors.find_map(Value::as_str).map(str::to_owned),
        ..GuestFacts::default()
    }
}

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_error_is_that_of_the_earliest_stage() {
        let interfaces = json!([{ "name": "down" }, { "ip-addresses": [{ "ip-address": "10.0.2.15" }, 7] }]);
        let mut status = json!({ "v1": {
            "init": { "errors": ["no such user"], "finished": 4.5 },
            "modules-final": { "errors": ["a script failed"], "finished": null },
        } });
        let facts = facts_of(&interfaces, Some(&status));
        assert_eq!(facts.addresses, [std::net::IpAddr::from([10, 0, 2, 15])]);
        assert_eq!((facts.is_configured, facts.configuration_error.as_deref()), (Some(false), Some("no such user")));
        status["v1"]["modules-final"]["finished"] = json!(9.5);
        assert_eq!(facts_of(&interfaces, Some(&status)).is_configured, Some(true));
        assert_eq!(facts_of(&json!("anything"), None), GuestFacts::default());
    }
}
