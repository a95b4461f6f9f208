//! Downloads a file as a script would: with curl from nginx over TLS, followed by `b3sum` and `sync`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use blixard_lab::KillOnDrop;

use super::transfer::start_daemon;
use super::usage::{Usage, cpu_seconds_of_commands};
use xtask::cluster::Cluster;
use xtask::process;

/// The programs of the download.
pub(super) struct Https {
    nginx: PathBuf,
    curl: PathBuf,
    b3sum: PathBuf,
    openssl: PathBuf,
}

/// Cost of one download.
pub(super) struct Download {
    pub(super) time: Duration,
    /// Processor time of server and client.
    pub(super) cpu_seconds: f64,
}

impl Https {
    /// Returns none unless all programs are on the PATH.
    pub(super) fn find() -> Option<Self> {
        Some(Self {
            nginx: process::find("nginx")?,
            curl: process::find("curl")?,
            b3sum: process::find("b3sum")?,
            openssl: process::find("openssl")?,
        })
    }

    /// Downloads a file of the cluster's folder over loopback, and deletes the copy.
    pub(super) fn download(&self, cluster: &mut Cluster, name: &str) -> Result<Download> {
        let port = cluster.free_port()?;
        let dir = cluster.dir();
        let server = self.serve(dir, port)?;
        let copy = dir.join("download");
        let mut curl = Command::new(&self.curl);
        curl.args(["--silent", "--fail", "--noproxy", "*", "--cacert"])
            .arg(dir.join("https.crt"))
            .arg(format!("https://127.0.0.1:{port}/{name}"))
            .arg("--output")
            .arg(&copy);

        let server_before = Usage::of(server.0.id())?;
        let commands_before = cpu_seconds_of_commands()?;
        let started = Instant::now();
        process::output(&mut curl)?;
        process::output(Command::new(&self.b3sum).arg(&copy))?;
        process::output(Command::new("sync").arg(&copy))?;
        let time = started.elapsed();
        let of_commands = cpu_seconds_of_commands()? - commands_before;
        let of_server = Usage::of(server.0.id())?.cpu_seconds_since(&server_before);

        let is_whole = fs::metadata(&copy)?.len() == fs::metadata(dir.join(name))?.len();
        ensure!(is_whole, "curl has got only a part of the file");
        fs::remove_file(copy)?;
        Ok(Download {
            time,
            cpu_seconds: of_commands + of_server,
        })
    }

    fn serve(&self, dir: &Path, port: u16) -> Result<KillOnDrop> {
        let certificate = "req -x509 -newkey rsa:2048 -nodes -days 1 -subj /CN=bench \
            -addext subjectAltName=IP:127.0.0.1 -keyout https.key -out https.crt";
        let mut openssl = Command::new(&self.openssl);
        process::output(
            openssl
                .args(certificate.split_whitespace())
                .current_dir(dir),
        )?;

        let folder = dir.display();
        let settings = format!(
            "user root; daemon off; master_process off; pid {folder}/nginx.pid; error_log stderr; events {{}}
            http {{
                access_log off;
                ssl_protocols TLSv1.3;
                ssl_certificate {folder}/https.crt;
                ssl_certificate_key {folder}/https.key;
                client_body_temp_path {folder}/nginx; proxy_temp_path {folder}/nginx;
                fastcgi_temp_path {folder}/nginx; uwsgi_temp_path {folder}/nginx; scgi_temp_path {folder}/nginx;
                server {{ listen 127.0.0.1:{port} ssl; root {folder}; }}
            }}"
        );
        let config = dir.join("nginx.conf");
        fs::write(&config, settings).context("write the configuration of nginx")?;
        let mut nginx = Command::new(&self.nginx);
        nginx.args(["-e", "stderr", "-c"]).arg(&config);
        start_daemon(nginx.stdin(Stdio::null()).stdout(Stdio::null()), port).context("start nginx")
    }
}
