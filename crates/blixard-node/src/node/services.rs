//! Services of a node: opens and connects them, and lists their protocols and background tasks.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use blixard_consensus::{leader, lease};
use blixard_hypervisor::{PermitFile, VmDriver};
use futures::FutureExt;
use tokio::net::TcpListener;

use super::VMS_DIR;
use super::core_services::CoreServices;
use super::data_dir::DataDir;
use super::guests::may_start;
use super::hypervisor::{driver, proxy_command, router_command};
use super::membership::keep_membership;
use super::paths::watch_paths;
use super::persistent_connections::keep_connections;
use super::relays::keep_relays;
use super::signals::Signals;
use super::tasks::Tasks;
use super::upkeep::{
    ThisNode, end_for_recovery, end_when_documents_fail, end_when_endpoint_fails, keep_access,
    keep_contact, keep_document_peers,
};
use crate::api::handlers::team::sign_in;
use crate::api::join;
use crate::api::state::downloads::Downloads;
use crate::api::state::{ApiServices, HostChecks, Server};
use crate::availability::{Availability, AvailabilityServices};
use crate::catalogs::{CatalogServices, Catalogs};
use crate::config::NodeConfig;
use crate::dashboard::Dashboard;
use crate::doctor::HostProbe;
use crate::http;
use blixard_agent::agent::{Agent, AgentServices};
use blixard_agent::lazy::LazyDisks;
use blixard_agent::network::{DomainProxy, GuestNetwork, NetworkServices};
use blixard_agent::stamps::Stamps;
use blixard_agent::transfers::Transfers;
use blixard_agent::trash::Trash;
use blixard_blobs::Direction;
use blixard_sharing::shares::Shares;
use blixard_storage::{Runner, Storage, StorageServices};
use blixard_telemetry::history::{History, Measured};
use blixard_telemetry::logs::Logs;
use blixard_telemetry::notify::{Notifier, watch_disk};
use blixard_transport::Protocol;

/// Folder for the disks that are served to hypervisors while their images are transferred.
const LAZY_DIR: &str = "lazy";
/// Folder with the sockets at which guests read snapshots and backups.
const ATTACHMENTS_DIR: &str = "attachments";
/// Folder for the images that are being downloaded.
const DOWNLOADS_DIR: &str = "downloads";
/// Folder with the sockets of the guests' router.
const ROUTER_DIR: &str = "router";
/// Folder with the socket of the proxy for domains.
const PROXY_DIR: &str = "proxy";
/// Folder for the metrics of the last two days.
const HISTORY_DIR: &str = "history";
/// File with the certificate of the dashboard and its key.
const CERTIFICATE_FILE: &str = "dashboard.pem";
/// File with the operators' settings of transfers.
const TRANSFERS_FILE: &str = "transfers.json";
/// File with the list of files and folders that this node shares.
const SHARES_FILE: &str = "shares.json";
/// File with the images that are being pulled from other clusters.
const PULLS_FILE: &str = "pulls.json";

/// Open services of a node. Cheap to clone: each task gets a clone, and takes from it what it needs.
#[derive(Clone)]
pub(super) struct Services {
    pub(super) config: Arc<NodeConfig>,
    pub(super) data: Arc<DataDir>,
    pub(super) core: CoreServices,
    pub(super) transfers: Transfers,
    shares: Shares,
    driver: Arc<dyn VmDriver>,
    probe: HostProbe,
    trash: Trash,
    agent: Agent,
    runner: Runner,
    storage: Storage,
    pub(super) availability: Availability,
    network: GuestNetwork,
    proxy: DomainProxy,
    catalogs: Catalogs,
    history: History,
    pub(super) logs: Logs,
    notifier: Notifier,
    dashboard: Option<Dashboard>,
    server: Server,
    pub(super) signals: Signals,
}

impl Services {
    /// Opens the services that build on the core services.
    pub(super) async fn open(
        config: NodeConfig,
        data: Arc<DataDir>,
        core: CoreServices,
        logs: Logs,
        tools: Option<blixard_ui::ImageTools>,
    ) -> anyhow::Result<Self> {
        let CoreServices {
            transport,
            raft,
            images,
            documents,
            metrics,
            ..
        } = core.clone();
        let running_max = config.transfers.running_max;
        let transfers = Transfers::open(
            &data.join(TRANSFERS_FILE),
            running_max,
            images.clone(),
            metrics.clone(),
        )?;
        let shares = Shares::open(&data.join(SHARES_FILE), images.clone(), metrics.clone()).await?;
        let driver = driver(&config, &data.join(VMS_DIR))?;
        let probe = HostProbe::new(driver.clone(), router_command(&config)?, data.join(VMS_DIR));
        probe.remove_leftovers();
        let read_timeout = Duration::from_secs(config.lazy.patience_s.into());
        let disks = LazyDisks::open(
            &data.join(LAZY_DIR),
            images.clone(),
            read_timeout,
            metrics.clone(),
        )?;
        let permit = PermitFile::of(data.path()).context("name the file for this node's lease")?;
        let network = GuestNetwork::new(NetworkServices {
            me: config.id,
            raft: raft.clone(),
            transport: transport.clone(),
            metrics: metrics.clone(),
            settings: config.router.clone(),
            command: router_command(&config)?,
            folder: data.join(ROUTER_DIR),
            vms: data.join(VMS_DIR),
        })?;
        let proxy = DomainProxy::new(
            network.clone(),
            proxy_command(&config)?,
            data.join(PROXY_DIR),
        );
        let trash = Trash::new(
            config.id,
            raft.clone(),
            driver.clone(),
            data.join(VMS_DIR),
            config.trash,
        );
        let stamps = Stamps::new(config.id, raft.clone(), data.join(VMS_DIR));
        let agent_services = AgentServices {
            stamps: stamps.clone(),
            trash: trash.clone(),
            network: network.clone(),
            images: images.clone(),
            transfers: transfers.clone(),
            disks,
            driver: driver.clone(),
            permit: permit.clone(),
        };
        let agent = Agent::new(config.id, raft.clone(), agent_services, metrics.clone());
        let runner = Runner::new(raft.clone());
        let storage = Storage::new(StorageServices {
            stamps,
            raft: raft.clone(),
            runner: runner.clone(),
            transport: transport.clone(),
            images: images.clone(),
            transfers: transfers.clone(),
            agent: agent.clone(),
            trash: trash.clone(),
            driver: driver.clone(),
            vms: data.join(VMS_DIR),
            attachments: data.join(ATTACHMENTS_DIR),
        });
        let availability = Availability::new(AvailabilityServices {
            me: config.id,
            raft: raft.clone(),
            agent: agent.clone(),
            storage: storage.clone(),
            driver: driver.clone(),
            permit,
            watchdog: config.watchdog.clone(),
        })?;
        let catalog_services = CatalogServices {
            raft: raft.clone(),
            transport: transport.clone(),
            images: images.clone(),
            documents: documents.clone(),
            transfers: transfers.clone(),
            agent: agent.clone(),
            shares_images: config.shares_images(),
        };
        let catalogs = Catalogs::open(&data.join(PULLS_FILE), catalog_services)?;
        let signals = Signals::new();
        let history = History::new(&data.join(HISTORY_DIR));
        let notifier = Notifier::new(config.id, raft.clone());
        let dashboard =
            Dashboard::open(&config.ui, &data.join(CERTIFICATE_FILE), config.id, tools).await?;
        let server = Server::new(ApiServices {
            me: config.id,
            raft,
            transport,
            images,
            documents,
            transfers: transfers.clone(),
            shares: shares.clone(),
            catalogs: catalogs.clone(),
            agent: agent.clone(),
            driver: driver.clone(),
            runner: runner.clone(),
            storage: storage.clone(),
            downloads: Downloads::open(data.join(DOWNLOADS_DIR), &config)?,
            availability: availability.clone(),
            network: network.clone(),
            proxy: proxy.clone(),
            contact: signals.contact.subscribe(),
            liveness: signals.liveness.clone(),
            metrics,
            history: history.clone(),
            logs: logs.clone(),
            notifier: notifier.clone(),
            dashboard: dashboard.clone(),
            host_checks: HostChecks {
                data_dir: config.data_dir.clone(),
                probe: probe.clone(),
            },
            departure: signals.departure.clone(),
        });
        let config = Arc::new(config);
        Ok(Self {
            config,
            data,
            core,
            transfers,
            shares,
            driver,
            probe,
            trash,
            agent,
            runner,
            storage,
            availability,
            network,
            proxy,
            catalogs,
            history,
            logs,
            notifier,
            dashboard,
            server,
            signals,
        })
    }

    /// Starts the tasks that also run while the node is not a member yet. Their names are values of a metric's label.
    pub(super) fn start_tasks(&self, tasks: &mut Tasks, http_listener: TcpListener) {
        let http_state = (Arc::new(http_listener), self.http_sources());
        tasks.keep("http", &http_state, |(listener, sources)| {
            http::run(listener, sources)
        });
        tasks.keep("endpoint", self, |node| {
            end_when_endpoint_fails(node.core.transport, node.signals.end)
        });
        tasks.keep("contact", self, |node| {
            keep_contact(node.core.raft, node.core.transport, node.signals.contact)
        });
        tasks.keep("paths", self, |node| {
            watch_paths(node.config.id, node.core.raft, node.core.transport)
        });
        if self.config.enable_port_mapping {
            tasks.keep("port", self, |node| node.core.transport.keep_port_open());
        }
        if self.config.logs.forward.is_some() {
            tasks.keep("forward", self, |node| {
                node.logs.forward(node.config.id, node.config.logs.clone())
            });
        }
        if let Some(unit) = &self.config.logs.unit {
            tasks.keep(
                "journal",
                &(self.logs.clone(), unit.clone()),
                |(logs, unit)| logs.follow_journal(unit),
            );
        }
        tasks.keep("access", self, |node| {
            keep_access(
                node.core.raft,
                node.core.transport,
                node.data,
                node.signals.contact.subscribe(),
            )
        });
        tasks.keep("relays", self, |node| {
            let relays = node.config.relay.clone();
            let contact = node.signals.contact.subscribe();
            keep_relays(
                relays,
                node.core.raft,
                node.core.transport,
                node.data,
                contact,
            )
        });
        tasks.keep("documents", self, |node| node.core.documents.run());
        tasks.keep("clocks", self, |node| node.server.compare_clocks());
        tasks.keep("catalogs", self, |node| node.catalogs.run());
        tasks.keep("shares", self, |node| node.shares.run());
        tasks.keep("circle", self, |node| {
            keep_document_peers(
                node.core.raft,
                node.core.documents,
                node.data,
                node.core.transport.id(),
            )
        });
    }

    /// Starts the tasks of a member.
    pub(super) fn start_member_tasks(&self, tasks: &mut Tasks, me: &ThisNode) {
        tasks.keep("watchdog_device", self, |node| {
            node.availability.run_watchdog()
        });
        tasks.keep("lease", self, |node| node.availability.hold());
        tasks.keep("fences", self, |node| lease::fence_nodes(node.core.raft));
        tasks.keep("failover", self, |node| node.availability.fail_over_vms());
        tasks.keep("guards", self, |node| {
            may_start(node.signals.begin.subscribe()).then(|()| node.availability.instruct_guards())
        });
        tasks.keep("recovery", self, |node| {
            end_for_recovery(node.core.raft, node.signals.end)
        });
        tasks.keep("store", self, |node| {
            end_when_documents_fail(node.core.documents, node.signals.end)
        });
        tasks.keep("upkeep", &(me.clone(), self.clone()), |(me, node)| {
            let peers = node.config.peers.clone();
            keep_membership(me, node.data, node.agent, node.driver, node.signals, peers)
        });
        tasks.keep("commit", self, |node| node.core.raft.keep_commit_mark());
        tasks.keep("erasure", self, |node| {
            node.core.raft.erase_removed_secrets()
        });
        tasks.keep("liveness", self, |node| node.server.track_liveness());
        tasks.keep("leader", self, |node| {
            leader::run(node.core.raft, node.core.metrics)
        });
        tasks.keep("handover", self, |node| {
            leader::prefer_nearest_leader(node.core.raft)
        });
        tasks.keep("connections", self, |node| {
            keep_connections(node.config.id, node.core.raft, node.core.transport)
        });
        tasks.keep("network", self, |node| node.network.run());
        tasks.keep("proxy", self, |node| node.proxy.run());
        tasks.keep("certificates", self, |node| {
            blixard_acme::keep_certificates(node.config.id, node.core.raft)
        });
        tasks.keep("agent", self, |node| {
            may_start(node.signals.begin.subscribe()).then(|()| node.agent.run())
        });
        tasks.keep("guests", self, |node| {
            may_start(node.signals.begin.subscribe()).then(|()| node.agent.watch_guests())
        });
        tasks.keep("runner", self, |node| {
            may_start(node.signals.begin.subscribe())
                .then(|()| super::work::run(node.runner, node.storage, node.server))
        });
        tasks.keep("trash", self, |node| {
            may_start(node.signals.begin.subscribe()).then(|()| node.trash.run())
        });
        tasks.keep("strays", self, |node| {
            may_start(node.signals.begin.subscribe()).then(|()| node.storage.discard_strays())
        });
        tasks.keep("idle replicas", self, |node| {
            may_start(node.signals.begin.subscribe()).then(|()| node.storage.check_idle_replicas())
        });
        tasks.keep("pools", self, |node| {
            may_start(node.signals.begin.subscribe()).then(|()| node.storage.pools.run())
        });
        tasks.keep("devices", self, |node| {
            may_start(node.signals.begin.subscribe()).then(|()| node.agent.watch_devices())
        });
        tasks.keep("hypervisor", self, |node| {
            super::hypervisor::report(node.core.raft, node.config, node.probe)
        });
        tasks.keep("host name", self, |node| {
            super::host_name::report(node.core.raft.clone(), node.config.id)
        });
        if let Some(dashboard) = &self.dashboard {
            let sign_on = sign_in::pages(&self.server, dashboard);
            let state = (
                dashboard.clone(),
                self.server.local(),
                sign_on,
                self.config.id,
            );
            tasks.keep("dashboard", &state, |(dashboard, api, sign_on, node)| {
                dashboard.run(api, sign_on, node)
            });
        }
        tasks.keep("notify", self, |node| node.notifier.run());
        tasks.keep("disk", self, |node| {
            watch_disk(node.config.id, node.core.raft, node.data.path().to_owned())
        });
        tasks.keep("consoles", self, |node| {
            node.logs
                .follow_consoles(node.config.id, node.core.raft, node.driver)
        });
        tasks.keep("history", self, |node| {
            let CoreServices {
                raft, transport, ..
            } = node.core;
            node.history.record(Measured {
                raft,
                transport,
                driver: node.driver,
                vms: node.data.join(VMS_DIR),
                traffic_of_guests: Arc::new(move || node.network.traffic_of_guests()),
            })
        });
    }

    /// Accepts connections of all protocols that this node serves.
    pub(super) fn accept_connections(&self) {
        let CoreServices {
            transport,
            raft,
            images,
            documents,
            metrics,
            ..
        } = &self.core;
        let mut handlers = vec![
            (Protocol::Raft, raft.handler()),
            (Protocol::Peer, self.server.peer_handler()),
            (Protocol::Api, self.server.handler()),
            (
                Protocol::Join,
                join::handler(raft.clone(), transport.clone(), metrics.clone()),
            ),
            (Protocol::Login, sign_in::handler(&self.server)),
            (Protocol::Share, self.shares.handler()),
            (Protocol::Replicas, self.storage.handler()),
            (Protocol::Guests, self.network.handler()),
        ];
        handlers.extend(documents.handlers());
        if self.config.shares_images() {
            handlers.push((Protocol::Blobs, images.handler()));
            handlers.push((Protocol::Published, self.catalogs.handler()));
        }
        transport.serve(handlers);
    }

    fn http_sources(&self) -> http::Sources {
        let CoreServices {
            transport,
            raft,
            images,
            metrics,
            ..
        } = &self.core;
        http::Sources {
            stage: self.signals.stage.subscribe(),
            contact: self.signals.contact.subscribe(),
            liveness: self.signals.liveness.clone(),
            raft: raft.clone(),
            transport: transport.clone(),
            metrics: metrics.clone(),
            sent_bytes: images.limits().moved_bytes(Direction::Up).clone(),
            received_bytes: images.limits().moved_bytes(Direction::Down).clone(),
            received_by_reason: images.received_by_reason().clone(),
            history: self.history.clone(),
            proxy: self.proxy.clone(),
            names_vms: self.config.metrics_name_vms,
            has_vm_usage: self.config.metrics_vm_usage,
        }
    }
}
