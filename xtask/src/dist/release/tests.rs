//! Runs the installer of a small release, which a local web server publishes.

#![allow(clippy::unwrap_used)]

use super::*;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::PathBuf;
use tempfile::TempDir;

const VERSION: &str = "1.2.3";
const TARBALL: &str = "blixard-1.2.3-x86_64.tar.gz";

/// A published release, and a user who has its installer.
struct Site {
    published: TempDir,
    home: TempDir,
}

impl Site {
    fn new() -> Self {
        let site = Self {
            published: tempfile::tempdir().unwrap(),
            home: tempfile::tempdir().unwrap(),
        };
        let publication = Publication {
            address: format!("http://{}/v{{version}}", serve(site.published.path())),
            key: String::new(),
        };
        publish(&publication, &site.folder());
        let installer = site.folder().join("install.sh");
        fs::copy(installer, site.home.path().join("install.sh")).unwrap();
        site
    }

    fn folder(&self) -> PathBuf {
        self.published.path().join("v1.2.3")
    }

    /// Downloads the release. Returns its tarball, or the error.
    fn download(&self) -> Result<String> {
        let mut installer = Command::new("sh");
        installer.args(["install.sh", "--download", "a folder"]);
        installer.env_clear().env("PATH", "/usr/bin:/bin");
        let result = process::output(installer.current_dir(&self.home));

        let folder = self.home.path().join("a folder");
        assert_eq!(folder.exists(), result.is_ok());
        result.map(|_| fs::read_to_string(folder.join(TARBALL)).unwrap())
    }

    #[track_caller]
    fn refuses(&self, text: &str) {
        let error = format!("{:#}", self.download().unwrap_err());
        assert!(error.contains(text), "{error}");
    }
}

fn publish(publication: &Publication, folder: &Path) {
    fs::create_dir(folder).unwrap();
    fs::write(folder.join(TARBALL), "program").unwrap();
    publication.complete(folder, VERSION).unwrap();
}

/// Serves the files below a folder until the process ends, and returns the address.
fn serve(root: &Path) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let root = root.to_owned();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map(Result::unwrap) {
            let lines = BufReader::new(&stream).lines().map(Result::unwrap);
            let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
            let path = head[0].split(' ').nth(1).unwrap();
            let response = match fs::read(root.join(&path[1..])) {
                Ok(body) => [b"HTTP/1.0 200 OK\r\n\r\n".to_vec(), body].concat(),
                Err(_) => b"HTTP/1.0 404 Not Found\r\n\r\n".to_vec(),
            };
            stream.write_all(&response).unwrap();
        }
    });
    address
}

#[test]
fn a_release_is_downloaded_from_its_address() {
    assert_eq!(Site::new().download().unwrap(), "program");
}

#[test]
fn each_architecture_gets_its_own_file() {
    let site = Site::new();
    let file_for = |system: &str| {
        // A function hides the program of its name.
        let script = format!("uname() {{ echo {system}; }}; set -- --print-file; . ./install.sh");
        process::text(
            Command::new("sh")
                .args(["-c", &script])
                .current_dir(&site.home),
        )
    };
    let is_for = |system, names: [&str; 2]| {
        let file = file_for(system).unwrap();
        names.iter().any(|name| file.contains(name))
    };
    assert!(is_for("Linux x86_64", ["x86_64.", "_amd64."]));
    assert!(is_for("Linux aarch64", ["aarch64.", "_arm64."]));
    assert!(file_for("Linux armv7l").is_err() && file_for("Darwin arm64").is_err());
}

#[test]
fn a_changed_or_missing_file_is_refused() {
    let site = Site::new();
    fs::write(site.folder().join(TARBALL), "other").unwrap();
    site.refuses("does not match its signed checksum");
    fs::remove_file(site.folder().join(TARBALL)).unwrap();
    site.refuses("could not get");
}

#[test]
fn changed_checksums_and_another_signer_are_refused() {
    let site = Site::new();
    fs::write(site.folder().join(TARBALL), "other").unwrap();
    write_checksums(&site.folder()).unwrap();
    site.refuses("do not have the release's signature");

    fs::remove_dir_all(site.folder()).unwrap();
    publish(&Publication::default(), &site.folder());
    site.refuses("do not have the release's signature");
}

#[test]
fn an_older_release_of_the_same_signer_is_refused() {
    let site = Site::new();
    let installer = site.home.path().join("install.sh");
    let text = fs::read_to_string(&installer).unwrap();
    fs::write(installer, text.replace("'1.2.3'", "'1.2.4'")).unwrap();
    site.refuses("has another release than 1.2.4");
}

#[test]
fn an_installer_that_is_cut_off_does_nothing() {
    let site = Site::new();
    let installer = site.home.path().join("install.sh");
    let text = fs::read_to_string(&installer).unwrap();
    fs::write(installer, &text[..text.rfind('}').unwrap()]).unwrap();
    assert!(site.download().is_err());
}
