//! Starts the backend and the three proxies, which all run on the first host and have the same certificate.

use std::fmt;
use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use blixard_lab::{Host, KillOnDrop, Link};
use rustix::process::{Pid, Signal, kill_process};
use xtask::{process, setup};

use super::clients::Clients;
use super::{OTHERS_CPU, PAGES, PROXY_CPU, SOCKETS, websockets};
use crate::Request;
use crate::site::{End, Site};

/// Socket at which Blixard's proxy listens for its node.
pub(super) const CONTROL_SOCKET: &str = "proxy/control.sock";
pub(super) const HTTPS_PORT: u16 = 443;
pub(super) const CERTIFICATE: &str = "bench.crt";
/// Last bytes of the backend's page of 1 KiB.
pub(super) const PAGE_END: &str = "x.";
const KEY: &str = "bench.key";
const PEER_PORT: u16 = 8443;
const LARGE_BYTES: usize = 4 << 20;
/// The peers reach the backend over a link of its own, which is of the same kind as that of Blixard's router.
const BACKEND_FOR_PEERS: Ipv4Addr = Ipv4Addr::new(192, 168, 77, 2);
const HOST_FOR_BACKEND: Ipv4Addr = Ipv4Addr::new(192, 168, 77, 1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Blixard,
    Caddy,
    Nginx,
}

impl Kind {
    pub(super) const ALL: [Self; 3] = [Self::Blixard, Self::Caddy, Self::Nginx];
}

impl fmt::Display for Kind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Blixard => "Blixard",
            Self::Caddy => "Caddy",
            Self::Nginx => "nginx",
        })
    }
}

/// A running proxy.
pub(super) struct Proxy {
    pub(super) kind: Kind,
    pub(super) pid: u32,
    pub(super) port: u16,
    /// `None` for Blixard's proxy, which belongs to its node.
    _process: Option<KillOnDrop>,
}

pub(super) struct Servers {
    _backend_process: KillOnDrop,
    pub(super) site: Site,
    pub(super) backend: End,
    caddy: PathBuf,
    nginx: PathBuf,
}

impl Servers {
    pub(super) fn start(request: &Request) -> Result<Self> {
        let caddy = installed_or_from_conda_forge("caddy")?;
        let nginx = installed_or_from_conda_forge("nginx")?;
        process::check(Command::new(&caddy).arg("version"))?;
        process::check(Command::new(&nginx).arg("-v"))?;

        let mut site = Site::new(request, 1, Link::default())?;
        site.halted_guest(1, "backend")?;
        let backend = site.replace_guest(1, "backend")?;
        link_host_to(&site, backend.host)?;
        let backend_process = start_backend(&site, &nginx, backend.host)?;

        // The proxy inherits the processor of its node, and starts as many threads as it has processors.
        let mut taskset = Command::new("taskset");
        taskset.args(["--all-tasks", "--cpu-list", "--pid", &PROXY_CPU.to_string()]);
        process::output(taskset.arg(site.cluster.pid(1)?.to_string()))?;
        upload_new_certificate(&site)?;
        for (name, port) in [(PAGES, 80), (SOCKETS, websockets::PORT)] {
            let domain = format!("{name}:{port}@all");
            let arguments = ["vm", "set", "namespace1", "--domain", &domain];
            site.cluster.ask(1, &arguments)?;
        }

        Ok(Self {
            _backend_process: backend_process,
            site,
            backend,
            caddy,
            nginx,
        })
    }

    /// Starts a new process of a proxy, and waits until that answers.
    pub(super) fn start_proxy(&mut self, kind: Kind, clients: &Clients) -> Result<Proxy> {
        let proxy = match kind {
            Kind::Blixard => Proxy {
                kind,
                pid: self.restart_own_proxy()?,
                port: HTTPS_PORT,
                _process: None,
            },
            Kind::Caddy => peer(kind, self.start_caddy()?),
            Kind::Nginx => peer(kind, self.start_nginx()?),
        };
        let cluster = &mut self.site.cluster;
        cluster.wait_for("the proxy's answer", |_| clients.visit(proxy.port))?;
        Ok(proxy)
    }

    pub(super) fn shut_down(mut self) -> Result<()> {
        self.site.shut_down()
    }

    fn restart_own_proxy(&mut self) -> Result<u32> {
        let old = self.site.await_listener(1, CONTROL_SOCKET, None)?;
        let pid = Pid::from_raw(old.try_into()?).context("the pid is 0")?;
        kill_process(pid, Signal::KILL)?;
        self.site.await_listener(1, CONTROL_SOCKET, Some(old))
    }

    fn start_caddy(&self) -> Result<KillOnDrop> {
        let dir = self.site.cluster.dir();
        let mut settings =
            "{\nadmin off\nauto_https off\nservers {\nprotocols h1 h2\n}\nlog {\nlevel FATAL\n}\n}\n"
                .to_owned();
        for (name, port) in [(PAGES, 80), (SOCKETS, websockets::PORT)] {
            settings += &format!(
                "{name}:{PEER_PORT} {{
                    tls {CERTIFICATE} {KEY}
                    reverse_proxy {BACKEND_FOR_PEERS}:{port} {{
                        transport http {{
                            keepalive_idle_conns_per_host 256
                        }}
                    }}
                }}\n"
            );
        }
        fs::write(dir.join("Caddyfile"), settings).context("write the settings of Caddy")?;

        let mut caddy = pinned(&self.site, self.site.hosts[0], PROXY_CPU, &self.caddy);
        caddy.args(["run", "--config", "Caddyfile"]);
        caddy.env("XDG_CONFIG_HOME", dir).env("XDG_DATA_HOME", dir);
        spawn(caddy.stderr(Stdio::null()))
    }

    fn start_nginx(&self) -> Result<KillOnDrop> {
        let folder = self.site.cluster.dir().display();
        // Like Blixard and Caddy, nginx streams, reuses its connections, and describes the client to the backend.
        // Large buffers speed up its downloads, and slow down its short responses.
        let headers = "proxy_set_header Host $host; proxy_set_header X-Forwarded-For $remote_addr;
            proxy_set_header X-Forwarded-Proto https; proxy_set_header X-Forwarded-Host $host;";
        let http = format!(
            "ssl_protocols TLSv1.2 TLSv1.3;
            ssl_certificate {folder}/{CERTIFICATE}; ssl_certificate_key {folder}/{KEY};
            proxy_http_version 1.1; proxy_max_temp_file_size 0;
            upstream pages {{ server {BACKEND_FOR_PEERS}:80; keepalive 256; keepalive_requests 100000000; }}
            server {{
                listen {PEER_PORT} ssl http2 backlog=4096; server_name {PAGES};
                proxy_set_header Connection ''; {headers}
                location / {{ proxy_pass http://pages; }}
                location /large {{
                    proxy_pass http://pages; proxy_buffering off; proxy_buffer_size 128k; proxy_buffers 4 128k;
                }}
            }}
            server {{
                listen {PEER_PORT} ssl; server_name {SOCKETS};
                location / {{
                    proxy_pass http://{BACKEND_FOR_PEERS}:{}; {headers}
                    proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection upgrade;
                }}
            }}",
            websockets::PORT
        );
        let command = pinned(&self.site, self.site.hosts[0], PROXY_CPU, &self.nginx);
        spawn_nginx(command, self.site.cluster.dir(), "proxy", &http)
    }
}

fn peer(kind: Kind, process: KillOnDrop) -> Proxy {
    Proxy {
        kind,
        pid: process.0.id(),
        port: PEER_PORT,
        _process: Some(process),
    }
}

/// The packages of distributions are older, and start a service.
fn installed_or_from_conda_forge(program: &str) -> Result<PathBuf> {
    match process::find(program) {
        Some(found) => Ok(found),
        None => setup::from_conda_forge(program, program),
    }
}

/// Returns a command that runs a program on one processor of a host, in the cluster's folder.
fn pinned(site: &Site, host: Host, processor: usize, program: &Path) -> Command {
    let mut command = site.lab.command(host, "taskset".as_ref());
    command
        .args(["--cpu-list", &processor.to_string()])
        .arg(program);
    command.current_dir(site.cluster.dir());
    command
}

fn spawn(command: &mut Command) -> Result<KillOnDrop> {
    let child = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn();
    let child = child.with_context(|| format!("start `{}`", process::shown(command)))?;
    Ok(KillOnDrop(child))
}

fn spawn_nginx(mut nginx: Command, dir: &Path, name: &str, http: &str) -> Result<KillOnDrop> {
    let path = dir.join(name);
    let path = path.display();
    let settings = format!(
        "user root; daemon off; master_process off; pid {path}.pid; error_log {path}.log crit;
        events {{ worker_connections {}; }}
        http {{
            access_log off; keepalive_requests 100000000;
            client_body_temp_path {path}; proxy_temp_path {path};
            fastcgi_temp_path {path}; uwsgi_temp_path {path}; scgi_temp_path {path};
            {http}
        }}",
        // nginx allocates all of these at its start.
        2 * websockets::count_within_file_limit()? + 1024
    );
    let file = format!("{path}.conf");
    fs::write(&file, settings).context("write the settings of nginx")?;
    nginx.args(["-e", &format!("{path}.log"), "-c", &file]);
    // Current versions warn about the only way to turn on HTTP/2 that older ones know.
    spawn(nginx.stderr(Stdio::null()))
}

fn start_backend(site: &Site, nginx: &Path, host: Host) -> Result<KillOnDrop> {
    let dir = site.cluster.dir();
    fs::write(dir.join("large"), vec![b'x'; LARGE_BYTES]).context("write the download")?;
    let http = format!(
        "server {{
            listen 80 backlog=4096; root {}; sendfile on;
            location = / {{ return 200 {}{PAGE_END}; }}
        }}",
        dir.display(),
        "x".repeat(1024 - PAGE_END.len())
    );
    spawn_nginx(pinned(site, host, OTHERS_CPU, nginx), dir, "backend", &http)
}

fn link_host_to(site: &Site, backend: Host) -> Result<()> {
    let namespace = site.namespace(backend)?;
    let on_host = format!(
        "ip link add backend type veth peer name peers netns {namespace}
        ip address add {HOST_FOR_BACKEND}/24 dev backend; ip link set backend up"
    );
    site.shell(site.hosts[0], &on_host)?;
    let on_backend =
        format!("ip address add {BACKEND_FOR_PEERS}/24 dev peers; ip link set peers up");
    site.shell(backend, &on_backend).map(drop)
}

/// Creates a certificate with a key of the kind that Blixard orders, and gives it to both domains.
pub(super) fn upload_new_certificate(site: &Site) -> Result<()> {
    let dir = site.cluster.dir();
    let arguments = format!(
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30 -subj /CN=bench \
        -addext subjectAltName=DNS:{PAGES},DNS:{SOCKETS} -addext basicConstraints=critical,CA:FALSE \
        -keyout {KEY} -out {CERTIFICATE}"
    );
    let mut openssl = Command::new("openssl");
    process::output(openssl.args(arguments.split_whitespace()).current_dir(dir))?;

    let certificate = format!("--certificate={}", dir.join(CERTIFICATE).display());
    let key = format!("--key={}", dir.join(KEY).display());
    for name in [PAGES, SOCKETS] {
        let arguments = ["domain", "set", name, &certificate, &key];
        site.cluster.ask(1, &arguments)?;
    }
    Ok(())
}
