//! Sends requests through a proxy on loopback.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;

use blixard_runtime::tasks;

use super::*;
use crate::tests::server::{Server, self_signed};

/// The login `user:secret` in Base64.
const LOGIN: &str = "proxy-authorization: basic dxnlcjpzzwnyzxq=";

fn read_head(stream: &mut TcpStream) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        head.extend(byte);
    }
    String::from_utf8(head).unwrap()
}

/// Passes one connection on to a port of this host, and reports the head of its first request.
fn run_proxy(listener: &TcpListener, port: u16, heads: &mpsc::Sender<String>) {
    let (mut client, _) = listener.accept().unwrap();
    let mut server = TcpStream::connect(("127.0.0.1", port)).unwrap();
    let head = read_head(&mut client);
    heads.send(head.to_lowercase()).unwrap();
    if head.starts_with("CONNECT") {
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();
    } else {
        let head = head.replacen(&format!("http://localhost:{port}"), "", 1);
        server.write_all(head.as_bytes()).unwrap();
    }

    let mut from_client = client.try_clone().unwrap();
    let mut to_server = server.try_clone().unwrap();
    std::thread::spawn(move || io::copy(&mut from_client, &mut to_server));
    // Either side may end the connection after the answer.
    let _ = io::copy(&mut server, &mut client);
    let _ = client.shutdown(Shutdown::Write);
}

/// Stores an object of 1 MiB through a proxy. Returns the port of the server, and the head that the proxy has seen.
fn upload_through_proxy(server: &Server, certificates: Option<&str>) -> (u16, String) {
    let endpoint: Url = server.target().endpoint.unwrap().parse().unwrap();
    let port = endpoint.port().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let proxy = format!("http://user:secret@{}", listener.local_addr().unwrap());
    let (sender, heads) = mpsc::channel();
    std::thread::spawn(move || run_proxy(&listener, port, &sender));

    let proxies = Matcher::builder().all(proxy).build_lossy();
    let client = Client::with_proxies(Some(&endpoint), certificates, proxies).unwrap();
    let content = vec![7; 1 << 20];
    let request = http::Request::put(format!("{endpoint}bucket/chunk"));
    let request = request.body(content.clone().into()).unwrap();
    tasks::bulk().block_on(client.call(request)).unwrap();

    assert!(server.behaviour().objects["chunk"] == content);
    (port, heads.try_recv().unwrap())
}

#[test]
fn a_proxy_gets_plain_requests_with_its_login() {
    let (port, head) = upload_through_proxy(&Server::start(None), None);
    let line = format!("put http://localhost:{port}/bucket/chunk ");
    assert!(head.starts_with(&line) && head.contains(LOGIN), "{head}");
}

#[test]
fn tls_passes_a_proxy_in_a_tunnel() {
    let (config, certificate) = self_signed();
    let (port, head) = upload_through_proxy(&Server::start(Some(config)), Some(&certificate));
    let line = format!("connect localhost:{port} ");
    assert!(head.starts_with(&line) && head.contains(LOGIN), "{head}");
}
