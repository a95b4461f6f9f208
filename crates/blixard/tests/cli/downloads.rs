//! Images by URL and by name, from an HTTPS server on loopback.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};

use crate::test_node::{CommandResult, TestEnv};

/// Files and behaviour of a server.
#[derive(Default)]
struct Site {
    disk: Vec<u8>,
    version: u32,
    sums: String,
    list: String,
    /// Offset of the disk at which the server breaks off.
    breaks_at: Option<usize>,
    /// First byte of each answer with the disk.
    starts: Vec<usize>,
}

impl Site {
    fn answer(&mut self, head: &str) -> Vec<u8> {
        let header = |name: &str| head.lines().find_map(|line| line.strip_prefix(name));
        let whole = |status: &str, body: &[u8]| {
            [
                format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n", body.len()).as_bytes(),
                body,
            ]
            .concat()
        };
        match head.split(' ').nth(1).unwrap_or_default() {
            "/latest/tiny-1.raw" => whole("302 Found\r\nlocation: /mirror/disk", b""),
            "/insecure.raw" => whole("302 Found\r\nlocation: http://127.0.0.1:1/disk", b""),
            "/SUMS" => whole("200 OK", self.sums.as_bytes()),
            "/list.toml" => whole("200 OK", self.list.as_bytes()),
            "/mirror/disk" => {
                let (tag, total) = (format!("\"{}\"", self.version), self.disk.len());
                let range = header("range: bytes=").filter(|_| header("if-range: ") == Some(&tag));
                let start = range.map_or(0, |range| range.trim_end_matches('-').parse().unwrap());
                self.starts.push(start);
                let partial = format!("206 Partial Content\r\ncontent-range: bytes {start}-{}/{total}", total - 1);
                let mut answer =
                    whole(&format!("{}\r\netag: {tag}", range.map_or("200 OK", |_| &partial)), &self.disk[start..]);
                answer.truncate(answer.len() - (total - self.breaks_at.unwrap_or(total)));
                answer
            }
            _ => whole("404 Not Found", b""),
        }
    }
}

/// Serves the site until the test program ends. Returns its URL, and writes its certificate to `trusted.pem`.
fn serve(env: &TestEnv, site: Arc<Mutex<Site>>) -> String {
    let certified = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    env.write("trusted.pem", certified.cert.pem());
    let key = rustls::pki_types::PrivateKeyDer::Pkcs8(certified.signing_key.serialize_der().into());
    let builder = rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let config = Arc::new(builder.with_single_cert(vec![certified.cert.der().clone()], key).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let mut stream = rustls::StreamOwned::new(rustls::ServerConnection::new(config.clone()).unwrap(), socket);
            let lines = BufReader::new(&mut stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
            let head = lines.collect::<Vec<_>>().join("\n");
            let answer = site.lock().unwrap().answer(&head);
            // The client may have refused the certificate.
            let _ = stream.write_all(&answer).and_then(|()| stream.flush());
        }
    });
    url
}

fn run(env: &TestEnv, line: &str, variables: &[(&str, &str)]) -> CommandResult {
    let mut command = env.command(&line.split(' ').collect::<Vec<_>>());
    for name in ["https_proxy", "all_proxy", "no_proxy", "ssl_cert_dir"] {
        command.env_remove(name).env_remove(name.to_uppercase());
    }
    CommandResult::of(command.env("SSL_CERT_FILE", "trusted.pem").envs(variables.iter().copied()).output().unwrap())
}

/// Puts another disk on the site.
fn publish(env: &TestEnv, site: &Mutex<Site>, seed: u8) {
    let disk = std::fs::read(env.disk("tiny-1.raw", seed)).unwrap();
    let sums = env.shell("sha512sum trusted.pem tiny-1.raw").stdout;
    let mut site = site.lock().unwrap();
    (site.disk, site.sums, site.version) = (disk, sums, seed.into());
}

#[test]
fn a_download_is_resumed_and_verified() {
    let (env, site) = (TestEnv::new(), Arc::new(Mutex::new(Site::default())));
    let (_node, url) = (env.node(), serve(&env, site.clone()));
    let import =
        |name: &str| run(&env, &format!("image import {url}/latest/tiny-1.raw --checksum {url}/SUMS{name}"), &[]);
    let break_off = || {
        site.lock().unwrap().breaks_at = Some(1 << 20);
        assert!(import("").ends_with(1).stderr.contains("continues the download"));
        let mut site = site.lock().unwrap();
        (site.breaks_at, site.starts) = (None, vec![]);
    };
    publish(&env, &site, 1);
    break_off();
    import("").ends_with(0);
    assert_eq!(site.lock().unwrap().starts, [(1 << 20) - 1]);
    env.run(&["image", "export", "tiny-1", "-o", "copy"]).ends_with(0);
    env.shell("cmp copy tiny-1.raw; test -z \"$(ls cache/blixard/downloads)\"");

    break_off();
    publish(&env, &site, 2);
    import(" --name newer").ends_with(0);
    assert_eq!(site.lock().unwrap().starts, [0], "the part of an older file is not used");

    site.lock().unwrap().disk[4096] ^= 1;
    assert!(import(" --name damaged").ends_with(13).stderr.contains("was expected"));
    env.run(&["image", "show", "damaged"]).ends_with(5);
    for (line, variables, reason) in [
        ("missing.raw?signature=secret", &[][..], "404"),
        ("insecure.raw", &[], "HTTPS to HTTP"),
        ("latest/tiny-1.raw", &[("SSL_CERT_FILE", "other/trusted.pem")], "certificate"),
    ] {
        std::fs::create_dir_all(env.path("other")).unwrap();
        env.write("other/trusted.pem", rcgen::generate_simple_self_signed(["a".to_owned()]).unwrap().cert.pem());
        let failed = run(&env, &format!("image import {url}/{line}"), variables).ends_with(1).stderr;
        assert!(failed.contains(reason) && !failed.contains("secret"), "{failed}");
    }
}

#[test]
fn names_come_from_the_lists_of_the_user() {
    let (env, site) = (TestEnv::new(), Arc::new(Mutex::new(Site::default())));
    let (_node, url) = (env.node(), serve(&env, site.clone()));
    publish(&env, &site, 1);
    site.lock().unwrap().list = format!("[images.debian]\nurl = '{url}/latest/tiny-1.raw'\nchecksum = '{url}/SUMS'");
    std::fs::create_dir_all(env.path("config")).unwrap();
    env.write(
        "config/images.toml",
        format!("include = ['{url}/list.toml']\n[images.own]\nurl = '{url}/x'\ndescription = 'Like Debian'"),
    );
    assert_eq!(run(&env, "image search DEBIAN -o name", &[]).ends_with(0).stdout, "debian\ndebian-12\nown\n");
    assert!(run(&env, "run debain", &[]).ends_with(5).stderr.contains("blixard image search"));

    // Guests of the fake driver have no network, so ssh fails after the vm has started.
    for name in ["debian", "debian-2"] {
        let ran = run(&env, "run debian --memory 64M -- true", &[]).ends_with(255).stderr;
        assert!(ran.contains(&format!("vm {name} runs on node 1")) && ran.contains("runs no real guests"), "{ran}");
    }
    assert_eq!(site.lock().unwrap().starts, [0], "the image is downloaded once");
}

#[test]
fn downloads_use_the_proxy_of_the_environment() {
    let env = TestEnv::new();
    let (_node, url) = (env.node(), serve(&env, Arc::default()));
    let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("http://{}", proxy.local_addr().unwrap());
    let (send, asked) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let mut line = [0; 17];
        proxy.accept().unwrap().0.read_exact(&mut line).unwrap();
        send.send(line).unwrap();
    });
    run(&env, &format!("image import {url}/mirror/disk"), &[("https_proxy", &address)]).ends_with(1);
    assert_eq!(&asked.try_recv().unwrap(), b"CONNECT 127.0.0.1");
}
