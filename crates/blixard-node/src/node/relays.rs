//! Relays of this node. It uses the configured relays and those of the other members, so a relay has to be configured
//! on one node only.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::watch;

use super::data_dir::DataDir;
use super::enter;
use super::tasks::Tasks;
use crate::api::join::{self, Member};
use crate::config::{NodeConfig, RelayConfig, RelayMode};
use blixard_consensus::Raft;
use blixard_runtime::tasks;
use blixard_transport::{Transport, relay};

/// Starts this node's own relay, if it is configured to have one.
pub(super) async fn start_own(
    config: &NodeConfig,
    transport: &Transport,
    tasks: &mut Tasks,
) -> anyhow::Result<()> {
    let Some(port) = config.relay.port() else {
        return Ok(());
    };
    let listener = Arc::new(relay::listen(config.bind.ip(), port).await?);
    let ports = vec![relay::RelayPort {
        listener,
        certificate: None,
    }];
    tasks.keep(
        "relay",
        &(ports, transport.access().clone()),
        |(ports, access)| relay::serve(ports, access),
    );
    Ok(())
}

/// Returns the candidate relays: the configured ones, then the others by the number of members that use them.
///
/// The order only decides which relays fit into the transport's limit. Among those, the node uses the fastest relay,
/// which need not be a configured relay.
fn preferred(own: &[String], members: &[Member]) -> Vec<String> {
    let mut uses = BTreeMap::<&String, usize>::new();
    for relay in members
        .iter()
        .filter_map(|member| member.address.relay_url.as_ref())
    {
        *uses.entry(relay).or_default() += 1;
    }
    let mut used: Vec<_> = uses.into_iter().collect();
    used.sort_by_key(|(_, uses)| std::cmp::Reverse(*uses));
    own.iter()
        .chain(used.into_iter().map(|(relay, _)| relay))
        .cloned()
        .collect()
}

/// Keeps this node reachable through a relay, as long as it runs. Checks every second that the relay still answers.
pub(super) async fn keep_relays(
    config: RelayConfig,
    raft: Raft,
    transport: Transport,
    data: Arc<DataDir>,
    contact: watch::Receiver<bool>,
) {
    let own = match (&config.serve, config.mode) {
        (Some(serve), _) => vec![serve.clone()],
        (None, RelayMode::Default) => relay::public_relays(),
        (None, RelayMode::Custom) => config.urls.clone(),
        (None, RelayMode::Off) => return,
    };
    // An outdated replica may lack the addresses of members, so the list from the last run or from the join is used as
    // well.
    let mut has_caught_up = false;
    loop {
        let mut members = join::members(&raft);
        if !has_caught_up {
            let data = data.clone();
            members.extend(
                tasks::blocking(move || enter::known_members(data.path()))
                    .await
                    .unwrap_or_default(),
            );
        }
        // A node that is a relay itself uses no other one. So its address shows the other members which relay it
        // provides.
        members
            .retain(|member| config.serve.is_none() && member.address.endpoint != transport.id());
        transport.tend_relays(preferred(&own, &members)).await;
        if *contact.borrow() && !has_caught_up {
            has_caught_up = true;
            // A pass lets a joining node use the relay of a member. The node is a member now, and needs none.
            transport.forget_passes();
        }
        tokio::time::sleep(tasks::until_next_second()).await;
    }
}

#[cfg(test)]
mod tests {
    use blixard_core::{EndpointId, NodeId};

    use super::*;
    use blixard_transport::PeerAddress;

    fn member(id: u8, relay: Option<&str>) -> Member {
        let addresses = vec![];
        let address = PeerAddress {
            endpoint: EndpointId([id; 32]),
            addresses,
            relay_url: relay.map(str::to_owned),
        };
        Member {
            id: NodeId(id.into()),
            address,
        }
    }

    #[test]
    fn configured_relays_come_first_then_those_that_most_members_use() {
        let members = [
            member(1, Some("a")),
            member(2, Some("b")),
            member(3, None),
            member(4, Some("b")),
        ];
        assert_eq!(preferred(&["own".to_owned()], &members), ["own", "b", "a"]);
    }
}
