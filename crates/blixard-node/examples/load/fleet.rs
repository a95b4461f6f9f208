//! The members and the VMs of the benchmark `fleet`.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use blixard_api::user::UserState;
use blixard_api::{Client, CreateToken, PutDefinition, VmBatch, VmStep};
use blixard_consensus::testing::{self, LightMembers};
use blixard_core::{Mebibytes, Network, Node, NodeId, Resources, VmDefinition};
use blixard_node::transport::{
    Protocol, Registry, SecretKey, Ticket, Transport, TransportConfig, handler,
};
use futures::{StreamExt, TryStreamExt, stream};
use iroh_docs::actor::SyncHandle;
use iroh_docs::net::{AbortReason, AcceptOutcome, handle_connection};

/// Number of members that ask to join at the same time.
const JOINING: usize = 16;
/// Attempts of a member to join, and the wait between them.
const JOIN_ATTEMPTS: (usize, Duration) = (60, Duration::from_secs(1));
/// Number of VMs in the private network, which has fewer addresses than a cluster can have VMs.
const PRIVATE_VMS: u32 = 60_000;

async fn connect(registry: &Path, state: &Path) -> anyhow::Result<Client> {
    let key = UserState::at(state.to_owned()).client_key()?;
    Client::open(key, vec![Registry::read(registry)?.address()]).await
}

/// Has light members with these numbers join the cluster of the voters, which have the numbers from 1. Never returns.
pub(crate) async fn run_members(
    registries: &[PathBuf],
    state: &Path,
    from: u64,
    count: u64,
) -> anyhow::Result<crate::Report> {
    let client = connect(&registries[0], state).await?;
    let ticket: Ticket = client
        .create_token(&CreateToken {
            ttl_ms: None,
            uses: None,
        })
        .await?
        .ticket
        .parse()?;
    client.close().await;
    let voters = registries
        .iter()
        .map(|path| Ok(Registry::read(path)?.address()))
        .collect::<anyhow::Result<Vec<_>>>()?;
    let members = LightMembers::new(
        (1..)
            .map(NodeId)
            .zip(voters.iter().map(|voter| voter.endpoint))
            .collect(),
        from..from + count,
    );

    // A member that refused the protocol would be asked again and again.
    let store = SyncHandle::spawn(iroh_docs::store::Store::memory(), None, "light".into());
    let no_documents = |store: SyncHandle| {
        handler(move |connection| {
            let none = async |_, _| AcceptOutcome::Reject(AbortReason::NotFound);
            let comparing = handle_connection(store.clone(), connection.clone(), none, None);
            async move { drop(tokio::join!(comparing, connection.closed())) }
        })
    };

    let start = async |number| {
        let bind = vec![(Ipv4Addr::LOCALHOST, 0).into()];
        let transport = Transport::open(TransportConfig {
            key: SecretKey::generate(),
            bind,
            uses_relays: false,
        })
        .await?;
        transport
            .access()
            .add_members(voters.iter().map(|voter| voter.endpoint));
        voters.iter().for_each(|voter| transport.learn(voter));
        members.start(NodeId(number), &transport, no_documents(store.clone()));

        let mut node = testing::node(NodeId(number), transport.id(), env!("CARGO_PKG_VERSION"));
        node.addresses = transport.address().addresses;
        node.capacity.physical = Resources {
            vcpus: 1 << 17,
            memory_mib: 1 << 24,
            disk_mib: 1 << 24,
        };
        join(&transport, &ticket, &node).await
    };
    stream::iter(from..from + count)
        .map(start)
        .buffer_unordered(JOINING)
        .try_collect::<()>()
        .await?;
    std::future::pending().await
}

async fn join(transport: &Transport, ticket: &Ticket, node: &Node) -> anyhow::Result<()> {
    // These are the fields of the request of the protocol `blixard/join/1`. Its answer begins with 0 for an admission.
    let request = postcard::to_vec(&(
        ticket.cluster,
        node,
        transport.incarnation(),
        &ticket.secret,
        true,
        false,
    ))?;
    let ask = async || {
        let connection = transport
            .connect(ticket.peers[0].endpoint, Protocol::Join)
            .await?;
        let (mut send, mut recv) = connection.open_bi().await?;
        send.write_all(&request).await?;
        send.finish()?;
        let answer = recv.read_to_end(1 << 20).await?;
        connection.close(0u32.into(), b"done");
        anyhow::Ok(answer.first() == Some(&0))
    };
    for _ in 0..JOIN_ATTEMPTS.0 {
        if ask().await.unwrap_or(false) {
            return Ok(());
        }
        tokio::time::sleep(JOIN_ATTEMPTS.1).await;
    }
    bail!("node {} was not admitted", node.id)
}

/// Creates and starts VMs with these numbers in their names, as `vm create --count` does.
pub(crate) async fn create_vms(
    registry: &Path,
    state: &Path,
    image: &str,
    from: u32,
    count: u32,
) -> anyhow::Result<crate::Report> {
    let client = connect(registry, state).await?;
    let mut steps = Vec::new();
    for number in from..from + count {
        let mut definition = VmDefinition::new(format!("vm-{number}").parse()?, image.parse()?);
        definition.memory = Mebibytes(64);
        definition.card_mut().network = Some(if number < PRIVATE_VMS {
            Network::Private
        } else {
            Network::User
        });
        let mut request = PutDefinition::new(definition);
        request.only_new = true;
        steps.push(VmStep::Put(Box::new(request)));
    }
    for result in client.change_vms(&VmBatch::new(steps)).await {
        result.context("create a VM")?;
    }
    client.close().await;
    Ok(crate::Report::Created)
}
