//! Images by URL: what servers, mirrors and lists of hashes really do.

use std::io::Read;
use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::test_node::TestEnv;
use crate::web_server::{Request, WebServer, response};

const PAGE: &str = "\n<!DOCTYPE html>\n<html><body>Your download begins shortly.</body></html>";

/// File of a server that supports ranges.
#[derive(Default)]
struct Site {
    disk: Vec<u8>,
    version: u32,
    sums: String,
    /// Offset of the disk at which the server breaks off.
    breaks_at: Option<usize>,
    /// First byte of each answer with the disk.
    starts: Vec<usize>,
}

impl Site {
    fn answer(&mut self, request: &Request) -> Vec<u8> {
        match request.path() {
            "/latest/tiny-1.raw" => response("302 Found\r\nlocation: /mirror/disk", ""),
            "/insecure.raw" => response("302 Found\r\nlocation: http://127.0.0.1:1/disk", ""),
            "/SUMS" => response("200 OK", &self.sums),
            "/mirror/disk" => {
                let tag = format!("\"{}\"", self.version);
                let total = self.disk.len();
                let range =
                    range_start(request).filter(|_| request.header("if-range") == Some(&tag));
                let start = range.unwrap_or(0);
                self.starts.push(start);

                let partial = format!(
                    "206 Partial Content\r\ncontent-range: bytes {start}-{}/{total}",
                    total - 1
                );
                let status = format!("{}\r\netag: {tag}", range.map_or("200 OK", |_| &partial));
                let mut answer = response(&status, &self.disk[start..]);
                answer.truncate(answer.len() - (total - self.breaks_at.unwrap_or(total)));
                answer
            }
            _ => response("404 Not Found", ""),
        }
    }
}

fn range_start(request: &Request) -> Option<usize> {
    Some(
        request
            .header("range")?
            .strip_prefix("bytes=")?
            .trim_end_matches('-')
            .parse()
            .unwrap(),
    )
}

/// Puts another disk on the site.
fn publish(env: &TestEnv, site: &Mutex<Site>, seed: u8) {
    let disk = std::fs::read(env.disk("tiny-1.raw", seed)).unwrap();
    let sums = env.shell("sha512sum trusted.pem tiny-1.raw").stdout;
    let mut site = site.lock().unwrap();
    site.disk = disk;
    site.sums = sums;
    site.version = seed.into();
}

/// Asserts that an image has the content of a file and that no download is left. Deletes the image.
#[track_caller]
fn assert_imported(env: &TestEnv, name: &str, file: &str) {
    env.run(&["image", "export", name, "-o", "copy"])
        .ends_with(0);
    env.shell(&format!(
        "cmp copy '{file}'; test -z \"$(ls cache/blixard/downloads)\""
    ));
    env.run(&["image", "delete", name]).ends_with(0);
}

#[test]
fn a_download_is_resumed_and_verified() {
    let env = TestEnv::new();
    let site = Arc::new(Mutex::new(Site::default()));
    let _node = env.node();
    let served = site.clone();
    let server = WebServer::start(&env, move |request, _| {
        served.lock().unwrap().answer(request)
    });
    let import = |name: &str| {
        server.run(
            &env,
            &format!("image import URL/latest/tiny-1.raw --checksum URL/SUMS{name}"),
        )
    };
    let break_off = || {
        site.lock().unwrap().breaks_at = Some(1 << 20);
        assert!(
            import("")
                .ends_with(1)
                .stderr
                .contains("continues the download")
        );
        let mut site = site.lock().unwrap();
        site.breaks_at = None;
        site.starts = vec![];
    };

    publish(&env, &site, 1);
    break_off();
    import("").ends_with(0);
    assert_eq!(site.lock().unwrap().starts, [(1 << 20) - 1]);
    assert_imported(&env, "tiny-1", "tiny-1.raw");

    break_off();
    publish(&env, &site, 2);
    import(" --name newer").ends_with(0);
    assert_eq!(
        site.lock().unwrap().starts,
        [0],
        "the part of an older file is not used"
    );

    site.lock().unwrap().disk[4096] ^= 1;
    assert!(
        import(" --name damaged")
            .ends_with(13)
            .stderr
            .contains("was expected")
    );
    env.run(&["image", "show", "damaged"]).ends_with(5);

    env.write(
        "other.pem",
        rcgen::generate_simple_self_signed(["a".to_owned()])
            .unwrap()
            .cert
            .pem(),
    );
    for (path, variables, reason) in [
        ("missing.raw", &[][..], "404"),
        ("insecure.raw", &[], "HTTPS to HTTP"),
        (
            "latest/tiny-1.raw",
            &[("SSL_CERT_FILE", "other.pem")],
            "SSL_CERT_FILE",
        ),
    ] {
        let failed = server
            .run_with(&env, &format!("image import URL/{path}"), variables)
            .ends_with(1)
            .stderr;
        assert!(failed.contains(reason), "{failed}");
    }
}

#[test]
fn a_download_survives_bad_mirrors() {
    let env = TestEnv::new();
    let disk = std::fs::read(env.disk("d.raw", 1)).unwrap();
    let outdated = std::fs::read(env.disk("old", 2)).unwrap();
    let sums = env.shell("sha256sum d.raw").stdout;
    let server = WebServer::start(&env, move |request, earlier| {
        match (request.path(), earlier) {
            ("/SUMS", 0) => response("503 Service Unavailable", ""),
            ("/SUMS", _) => response("200 OK", &sums),
            ("/limited/d.raw", 0) => response("429 Too Many Requests\r\nretry-after: 2", ""),
            ("/closed/d.raw", _) => response(
                "503 Service Unavailable\r\nretry-after: Fri, 01 Jan 2100 00:00:00 GMT",
                "",
            ),
            ("/missing/d.raw", 0) => response("302 Found\r\nlocation: /404", ""),
            ("/404", _) => response("404 Not Found", ""),
            ("/parked/d.raw", 0) => response("302 Found\r\nlocation: /page", ""),
            ("/page", _) => response("200 OK", PAGE),
            ("/down/d.raw", 0) => response("302 Found\r\nlocation: https://127.0.0.1:1/d.raw", ""),
            ("/behind/d.raw", 0) => response("307 Temporary Redirect\r\nlocation: /old", ""),
            ("/old", _) => response("200 OK", &outdated),
            ("/pieces/d.raw", _) => {
                let start = range_start(request).unwrap_or(0);
                let total = disk.len();
                let end = total.min(start + (1 << 20));
                let range = format!("content-range: bytes {start}-{}/{total}", end - 1);
                response(
                    &format!("206 Partial Content\r\netag: \"1\"\r\n{range}"),
                    &disk[start..end],
                )
            }
            _ => response("200 OK\r\ncontent-type: text/html", &disk),
        }
    });

    let _node = env.node();
    for folder in ["missing", "limited", "parked", "down", "behind", "pieces"] {
        let started = Instant::now();
        server
            .run(
                &env,
                &format!("image import URL/{folder}/d.raw --checksum URL/SUMS"),
            )
            .ends_with(0);
        assert!(folder != "limited" || started.elapsed() >= Duration::from_secs(2));
        assert_imported(&env, "d", "d.raw");
    }

    let closed = server
        .run(&env, "image import URL/closed/d.raw")
        .ends_with(1)
        .stderr;
    assert!(
        closed.contains("asks to wait") && closed.contains("try again later"),
        "{closed}"
    );
}

#[test]
fn the_hash_comes_from_the_right_line() {
    let env = TestEnv::new();
    env.shell("mkdir bios uefi");
    env.disk("bios/disk.raw", 1);
    let disk = env.disk("uefi/disk.raw", 2);
    env.shell(
        r"cp uefi/disk.raw 'my disk+1.raw'; sha256sum ./bios/disk.raw ./uefi/disk.raw 'my disk+1.raw' >SUMS
          { printf '\357\273\277'; sha256sum uefi/disk.raw bios/disk.raw; } >BOM
          sha512sum --tag */disk.raw | sed 's/$/\r/' | iconv -t UTF-16 >WINDOWS
          { b2sum uefi/disk.raw; sha512sum uefi/disk.raw; } >DIGESTS; sha256sum bios/disk.raw >BIOS; md5sum */* >MD5",
    );
    let folder = env.path("");
    let server = WebServer::start(&env, move |request, _| {
        match std::fs::read(folder.join(&request.path()[1..])) {
            Ok(content) => response("200 OK", content),
            Err(_) => {
                let status =
                    "200 OK\r\ncontent-disposition: attachment; filename=\"my disk+1.raw\"";
                response(status, std::fs::read(&disk).unwrap())
            }
        }
    });

    let _node = env.node();
    for (path, list, name) in [
        ("uefi/disk.raw", "SUMS", "disk"),
        ("uefi/disk.raw", "BOM", "disk"),
        ("uefi/disk.raw", "WINDOWS", "disk"),
        ("uefi/disk.raw", "DIGESTS", "disk"),
        ("my%20disk%2B1.raw/download", "SUMS", "my-disk-1"),
        ("get?id=7", "SUMS", "get"),
    ] {
        server
            .run(
                &env,
                &format!("image import URL/{path} --checksum URL/{list}"),
            )
            .ends_with(0);
        assert_imported(&env, name, "uefi/disk.raw");
    }

    for (list, code, reason) in [
        ("BIOS", 13, "listed for bios/disk.raw"),
        ("MD5", 1, "no SHA-256 or SHA-512 hash"),
    ] {
        let failed = server
            .run(
                &env,
                &format!("image import URL/uefi/disk.raw --checksum URL/{list}"),
            )
            .ends_with(code);
        assert!(failed.stderr.contains(reason), "{failed:?}");
    }
}

#[test]
fn a_download_without_a_whole_disk_is_refused_and_removed() {
    let env = TestEnv::new();
    env.shell("truncate -s 4M d.raw; echo , | PATH=$PATH:/usr/sbin sfdisk -q d.raw");
    let disk = std::fs::read(env.path("d.raw")).unwrap();
    let server = WebServer::start(&env, move |request, _| match request.path() {
        "/half.raw" => [
            b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n",
            &disk[..2 << 20],
        ]
        .concat(),
        _ => response("200 OK", PAGE),
    });

    let _node = env.node();
    for (arguments, reason) in [
        (
            "URL/half.raw",
            "half.raw cannot be used: it is incomplete: a partition ends beyond the disk",
        ),
        ("URL/d.raw", "answers with a web page"),
        (
            &format!("URL/d.raw --checksum {}", "0".repeat(64)),
            "answers with a web page",
        ),
        (
            "URL/half.raw --checksum URL/SUMS",
            "SUMS: the server answers with a web page",
        ),
    ] {
        let refused = server
            .run(&env, &format!("image import {arguments}"))
            .ends_with(6);
        assert!(refused.stderr.contains(reason), "{refused:?}");
        env.shell("test -z \"$(ls cache/blixard/downloads)\"");
    }
}

#[test]
fn no_message_shows_a_secret_of_a_url() {
    let env = TestEnv::new();
    let disk = std::fs::read(env.disk("d.raw", 1)).unwrap();
    let server = WebServer::start(&env, move |request, _| {
        match (request.path(), request.header("authorization")) {
            ("/moved.raw?token=s3cret", _) => response("302 Found\r\nlocation: /d.raw", ""),
            ("/signed.raw", _) => response("302 Found\r\nlocation: /store?signature=s3cret", ""),
            ("/d.raw", Some("Basic YWRhOnMzY3JldA==")) => response("200 OK", &disk),
            _ => response("401 Unauthorized", ""),
        }
    });
    let _node = env.node();
    server
        .run(
            &env,
            "image import https://ada:s3cret@HOST/moved.raw?token=s3cret",
        )
        .ends_with(0);
    assert!(
        server
            .requests()
            .iter()
            .all(|request| request.header("referer").is_none())
    );

    let assert_hidden = |line: &str, code| {
        let ran = server.run(&env, line).ends_with(code);
        assert!(
            !format!("{}{}", ran.stdout, ran.stderr).contains("s3cret"),
            "{line}: {ran:?}"
        );
    };
    for (line, code) in [
        ("image import https://ada:s3cret@HOST/x.raw?token=s3cret", 1),
        ("image import URL/signed.raw", 1),
        (
            "image import URL/d.raw --checksum https://s3cret@HOST/SUMS?s3cret",
            1,
        ),
        ("image import https://ada:s3cret@HOST/?token=s3cret", 2),
        ("image import https://ada:12/s3cret@HOST/d.raw", 2),
        ("image import https://ada:x#s3cret@HOST/d.raw", 2),
        ("image import ftp://ada:s3cret@HOST/d.raw", 2),
        ("image import ada:s3cret@HOST/d.raw?token=s3cret", 1),
        (
            "image import --name x --kernel https://ada:s3cret@HOST/vmlinuz",
            2,
        ),
        ("image import d.raw URL/d.raw?token=s3cret", 2),
        ("run https://ada:s3cret@HOST/d.raw", 2),
        ("vm create x --image URL/d.raw?token=s3cret", 2),
        ("vm create x --disk 1G --cdrom URL/d.iso?token=s3cret", 2),
    ] {
        assert_hidden(line, code);
    }

    let url = server.url.replace("//", "//ada:s3cret@") + "/x?token=s3cret";
    std::fs::create_dir_all(env.path("config")).unwrap();
    env.write(
        "config/images.toml",
        format!("include = ['{url}']\n[images.own]\nurl = '{url}'\nchecksum = '{url}'"),
    );
    assert_hidden("image search -o json", 0);
    assert_hidden("image import own", 1);
    env.write("config/images.toml", format!("include = '{url}'"));
    assert_hidden("image search", 2);
}

#[test]
fn downloads_use_the_proxy_of_the_environment() {
    let env = TestEnv::new();
    let _node = env.node();
    let server = WebServer::start(&env, |_, _| response("404 Not Found", ""));
    let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("http://{}", proxy.local_addr().unwrap());
    let (send, asked) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let mut line = [0; 17];
        proxy.accept().unwrap().0.read_exact(&mut line).unwrap();
        send.send(line).unwrap();
    });
    server
        .run_with(
            &env,
            "image import URL/disk",
            &[("https_proxy", &address), ("no_proxy", "")],
        )
        .ends_with(1);
    assert_eq!(&asked.try_recv().unwrap(), b"CONNECT 127.0.0.1");
}
