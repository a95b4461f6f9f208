//! `blixard relay`: runs a relay for a cluster in this process until a signal stops it.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, bail};
use blixard_core::EndpointId;
use blixard_transport::AccessList;
use blixard_transport::relay::{self, Certificate, RelayPort};
use clap::Args;

use crate::support::connect::{self, NodeAddress};
use crate::support::interrupt::StopSignals;
use crate::support::log::{self, LogFormat};
use crate::support::values;

/// Arguments of `blixard relay`.
#[derive(Debug, Args)]
pub(super) struct RelayArgs {
    /// Listen on this TCP address.
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = values::bind, default_value = "0.0.0.0:3340")]
    bind: SocketAddr,
    /// Serve https:// with this certificate chain, in PEM format. The file is read again every day.
    #[arg(long, value_name = "FILE", requires = "key")]
    certificate: Option<PathBuf>,
    /// The private key of the certificate, in PEM format.
    #[arg(long, value_name = "FILE", requires = "certificate")]
    key: Option<PathBuf>,
    /// Serve only these keys, and ask no cluster. May be repeated.
    #[arg(long, value_name = "KEY", conflicts_with_all = [connect::ADDR, connect::CONTEXT])]
    allow: Vec<EndpointId>,
    /// Select the format of the log on standard error. BLIXARD_LOG selects what is logged, as in BLIXARD_LOG=debug.
    #[arg(long, value_name = "FORMAT", value_enum, default_value_t = LogFormat::Pretty, env = "BLIXARD_LOG_FORMAT")]
    log_format: LogFormat,
}

/// Runs the relay.
pub(super) async fn run(node: NodeAddress, args: RelayArgs) -> anyhow::Result<()> {
    log::start(log::NODE_FILTER, args.log_format, None)?;
    let mut signals = StopSignals::listen()?;
    let certificate = match (args.certificate, args.key) {
        (Some(chain), Some(key)) => Some(Certificate::read(chain, key).await?),
        _ => None,
    };

    let listener = Arc::new(relay::listen(args.bind.ip(), args.bind.port()).await?);
    // This process's own client may reach the cluster only through this relay. It does not know the relay's public
    // address, so it gets a listener on the loopback address.
    let inner = Arc::new(relay::listen(Ipv4Addr::LOCALHOST.into(), 0).await?);
    let own = format!(
        "http://{}",
        inner
            .local_addr()
            .context("read the address of a listener")?
    );
    let listeners = vec![
        RelayPort {
            listener,
            certificate,
        },
        RelayPort {
            listener: inner,
            certificate: None,
        },
    ];

    let access = AccessList::default();
    let access_updates = async {
        if args.allow.is_empty() {
            return node
                .ask(async |client| Err(client.clone().follow_relayed(&access, own).await.into()))
                .await;
        }
        access.set_members(args.allow);
        std::future::pending().await
    };
    tracing::info!(address = %args.bind, "relay started");
    tokio::select! {
        ended = access_updates => ended,
        () = relay::serve(listeners, access.clone()) => bail!("the relay stopped unexpectedly"),
        name = signals.received() => {
            tracing::info!("{name} received");
            Ok(())
        }
    }
}
