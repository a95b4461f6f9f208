//! Connects to an endpoint by its ticket, and sends a request.
//!
//! A ticket is one string with the key and the addresses of an endpoint. Connections are encrypted, and each side knows
//! the other one by its key. Both endpoints are in this process, on loopback.
//!
//! ```text
//! cargo run -p blixard-transport --example connect_with_ticket
//! ```

#![allow(clippy::print_stdout, reason = "an example shows its result")]

use anyhow::{Context, Result};
use blixard_core::{ClientRole, ClusterId};
use blixard_transport::{
    Connection, Protocol, SecretKey, Ticket, Transport, TransportConfig, handler,
};

/// Largest message that either side reads.
const MESSAGE_BYTES_MAX: usize = 1024;

#[tokio::main]
async fn main() -> Result<()> {
    let server = open().await?;
    let client = open().await?;
    // The server refuses all other keys at the handshake.
    server
        .access()
        .set_clients([(client.id(), ClientRole::Viewer)]);
    server.serve(vec![(Protocol::Api, handler(answer))]);
    let ticket = Ticket {
        cluster: ClusterId(server.id().0),
        peers: vec![server.address()],
        secret: None,
    }
    .to_string();
    println!("ticket: {ticket}");

    // The client knows nothing but the ticket, so it could run on any other host.
    let ticket: Ticket = ticket.parse()?;
    let peer = ticket
        .peers
        .first()
        .context("the ticket names no endpoint")?;
    let connection = client.dial(peer, Protocol::Api).await?;
    let (mut send, mut recv) = connection.open_bi().await?;
    send.write_all(b"hello").await?;
    send.finish()?;
    println!(
        "answer: {}",
        String::from_utf8(recv.read_to_end(MESSAGE_BYTES_MAX).await?)?
    );

    client.close().await;
    server.close().await;
    Ok(())
}

/// Opens an endpoint with a new key, at any free port.
async fn open() -> Result<Transport> {
    let bind = vec![([127, 0, 0, 1], 0).into()];
    Transport::open(TransportConfig {
        key: SecretKey::generate(),
        bind,
        uses_relays: false,
    })
    .await
}

/// Answers each request of a connection, until the client closes it.
async fn answer(connection: Connection) {
    while let Ok((mut send, mut recv)) = connection.accept_bi().await {
        let Ok(request) = recv.read_to_end(MESSAGE_BYTES_MAX).await else {
            return;
        };
        let text = format!(
            "{} from {}",
            String::from_utf8_lossy(&request),
            connection.remote_id()
        );
        if send.write_all(text.as_bytes()).await.is_err() || send.finish().is_err() {
            return;
        }
    }
}
