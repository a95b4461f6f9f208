//! `blixard net connect`: gives this host an address in the private network, and carries its packets.
//!
//! The device and its address stay while the command connects again, so TCP connections survive the loss of a node.

use std::time::Duration;

use anyhow::ensure;
use blixard_api::{Client, ClientError, JoinNetwork, JoinedNetworkView};
use blixard_router::{DOMAIN, devices, frames, laptop};
use blixard_transport::tunnel::Stream;

use crate::failure::{Exit, Failure};
use crate::support::{hosts, interrupt, output};

/// Bounds of the wait before the next attempt to connect.
const RETRY_WAIT_MIN: Duration = Duration::from_millis(100);
const RETRY_WAIT_MAX: Duration = Duration::from_secs(5);
/// Refusals by nodes, as for the lack of a router, after which the command gives up.
const REFUSALS_MAX: u32 = 5;

/// Runs until Ctrl-C, or until the cluster refuses this client.
pub(in crate::commands) async fn run(client: &Client) -> anyhow::Result<()> {
    let mut client = client.with_members().await?;
    let session =
        getrandom::u32().map_err(|error| anyhow::anyhow!("get a random number: {error}"))?;
    let JoinedNetworkView {
        address, gateway, ..
    } = client
        .join_network(JoinNetwork::new(session, false))
        .await?;

    let set_up = tokio::task::spawn_blocking(move || {
        let device = laptop::create_device(address)?;
        anyhow::Ok((device, laptop::resolve_names(address, gateway)))
    });
    let (device, names) = set_up.await?.map_err(|error| {
        let advice = "end another `blixard net connect` on this host, or use `blixard vm forward`, which needs no root";
        Failure::new(Exit::Failure, format!("{error:#}")).next_step(advice)
    })?;
    if let Err(error) = names {
        output::note(&format!(
            "warning: this host does not resolve NAME.{DOMAIN}, but the DNS server {gateway} does: {error}"
        ));
    }

    let device = devices::watch(device)?;
    interrupt::until_interrupted(async {
        loop {
            let (joined, stream) = connect(&mut client, session).await?;
            ensure!(
                joined.address == address,
                "this client has a new address: run the command again"
            );
            output::note(&format!(
                "this host is {address} in the private network, through {}; Ctrl-C ends",
                hosts::mention(joined.node)
            ));
            let reason = frames::carry(&device, stream).await;
            output::note(&format!(
                "the connection to {} has ended ({reason}); connecting again",
                hosts::mention(joined.node)
            ));
            tokio::time::sleep(RETRY_WAIT_MIN).await;
        }
    })
    .await
}

/// Opens the stream of a session, through any node that has a router. Waits as long as the cluster cannot be reached.
async fn connect(
    client: &mut Client,
    session: u32,
) -> Result<(JoinedNetworkView, Stream), ClientError> {
    let mut wait = RETRY_WAIT_MIN;
    let mut last_reason = String::new();
    let mut refusals = 0;
    loop {
        let error = match client.join_network(JoinNetwork::new(session, true)).await {
            Ok(joined) => match client.tunnel_to_network(session).await {
                Ok(tunnel) => return Ok((joined, Stream::new(tunnel.into_inner()))),
                Err(error) => error,
            },
            Err(error) if error.is_passing() => error,
            Err(error) => return Err(error),
        };
        refusals += u32::from(!error.is_passing());
        if refusals >= REFUSALS_MAX {
            return Err(error);
        }
        client.switch_node().await;

        let reason = output::clean(&format!("{:#}", anyhow::Error::from(error)));
        if reason != last_reason {
            output::note(&format!("waiting for a host: {reason}"));
        }
        tokio::time::sleep(wait).await;
        wait = RETRY_WAIT_MAX.min(wait * 2);
        last_reason = reason;
    }
}
