//! Opens many WebSockets through a proxy, and is their server too. Each carries one message in both directions.

use std::io::Write;
use std::net::{Ipv4Addr, TcpListener, TcpStream};

use anyhow::{Context, Result};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use socket2::SockRef;

use super::SOCKETS;
use super::servers::Servers;
use super::tls::{Connector, TIMEOUT, TlsStream, read_until};

pub(super) const PORT: u16 = 81;
const COUNT: usize = 10_000;
/// Blixard permits 256 connections of one address.
const CONNECTIONS_PER_ADDRESS: usize = 250;
/// Last byte of the first of the client's further addresses. The hosts of the lab have lower ones.
const FIRST_SOURCE: usize = 100;
const UPGRADE: &str = "Connection: Upgrade\r\nUpgrade: websocket\r\n";
/// Frames with the text "hi". That of a client has a mask, here of zeros.
const CLIENT_FRAME: &[u8] = b"\x81\x82\0\0\0\0hi";
const SERVER_FRAME: &[u8] = b"\x81\x02hi";

/// Raises the limit of open files, and returns the number of WebSockets that it permits.
pub(super) fn count_within_file_limit() -> Result<usize> {
    let (_, files_max) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, files_max, files_max)?;
    // Blixard gives one name an eighth of its files for the sockets to backends.
    Ok(COUNT.min(usize::try_from(files_max / 8)?))
}

/// Returns the sockets of both ends.
pub(super) fn open(servers: &Servers, port: u16, count: usize) -> Result<Vec<TcpStream>> {
    let site = &servers.site;
    let client = site.host(1)?;
    let [first, second, third, _] = client.address.octets();
    let mut sources = Vec::new();
    for index in 0..count.div_ceil(CONNECTIONS_PER_ADDRESS) {
        let source = Ipv4Addr::new(first, second, third, (FIRST_SOURCE + index).try_into()?);
        let script = format!("ip address replace {source}/24 dev eth0");
        site.shell(client.host, &script)?;
        sources.push(source);
    }

    let listener = site.lab.on(servers.backend.host, || {
        TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT))
    })??;
    SockRef::from(&listener).set_read_timeout(Some(TIMEOUT))?;
    let connector = Connector::new(site, SOCKETS, port)?;

    site.lab.on(client.host, || {
        let mut sockets = Vec::new();
        for index in 0..count {
            let source = sources[index / CONNECTIONS_PER_ADDRESS];
            let ends = upgrade(connector.connect(source)?, &listener);
            sockets.extend(ends.with_context(|| format!("open WebSocket {index}"))?);
        }
        Ok(sockets)
    })?
}

/// Takes both ends of a connection through the upgrade and one message each.
fn upgrade(mut client: TlsStream, listener: &TcpListener) -> Result<[TcpStream; 2]> {
    let request = format!("GET / HTTP/1.1\r\nHost: {SOCKETS}\r\n{UPGRADE}\r\n");
    client.write_all(request.as_bytes())?;
    client.flush()?;
    let (mut server, _) = listener.accept().context("wait for the proxy")?;
    read_until(&mut server, b"\r\n\r\n")?;
    let response = format!("HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}\r\n");
    server.write_all(response.as_bytes())?;
    read_until(&mut client, b"\r\n\r\n")?;

    client.write_all(CLIENT_FRAME)?;
    client.flush()?;
    read_until(&mut server, CLIENT_FRAME)?;
    server.write_all(SERVER_FRAME)?;
    read_until(&mut client, SERVER_FRAME)?;
    Ok([client.sock, server])
}
