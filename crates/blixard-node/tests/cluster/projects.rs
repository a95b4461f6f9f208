//! Projects: what the key of one learns and changes of another, and quotas under load.

use std::time::Duration;

use blixard_core::ClientRole::Operator;
use blixard_core::{EndpointId, ErrorCode, NodeId, Project, ProjectName};
use blixard_node::Node;
use blixard_node::api::{Client, ClientError, PutGrant, PutProject, rules};
use blixard_node::transport::{
    Connection, Protocol, SecretKey, Transport, http as wire, load_or_create_key,
};
use http::StatusCode;
use http_body_util::BodyExt;
use serde_json::{Value, json};

use crate::bench::{
    Bench, Host, TIMEOUT, endpoint, import, kernel, until, until_phase, until_vm, vm, voters,
};
use crate::roles::{connect, filled, request};

/// Word in each name and label that the key of `shop` must not learn.
const SECRET: &str = "secret";
/// Word that takes its place in names of objects that do not exist.
const GHOST: &str = "ghosts";
/// Time without data after which a stream has told all that it has.
const QUIET: Duration = Duration::from_millis(150);

/// Routes without the name of a VM, volume or policy that a project's key may use. Each other one is closed to it.
const OPEN: &[&str] = &[
    "GET /v1/cluster",
    "GET /v1/cluster/level",
    "GET /v1/cluster/names",
    "GET /v1/usage",
    "GET /v1/changes",
    "POST /v1/dashboard/links",
    "GET /v1/events",
    "GET /v1/events/watch",
    "GET /v1/caller",
    "GET /v1/projects",
    "GET /v1/projects/{project}",
    "POST /v1/blobs",
    "POST /v1/blobs/local",
    "GET /v1/images",
    "POST /v1/images",
    "GET /v1/images/{name}",
    "DELETE /v1/images/{name}",
    "GET /v1/images/{name}/parts/{part}",
    "GET /v1/definitions",
    "GET /v1/defaults",
    "POST /v1/definitions",
    "POST /v1/vm-batches",
    "GET /v1/vms",
    "GET /v1/vm-changes",
    "POST /v1/vms",
    "GET /v1/targets",
    "GET /v1/targets/{target}/backups",
    "POST /v1/targets/{target}/verify",
    "POST /v1/targets/{target}/backups/{backup}/image",
    "POST /v1/targets/{target}/backups/{backup}/restore",
    "GET /v1/operations",
    "POST /v1/operations",
    "GET /v1/operations/{operation}",
    "POST /v1/operations/{operation}/cancel",
    "POST /v1/vm-imports",
    "POST /v1/vm-imports/{operation}/vm",
    "GET /v1/trash",
    "POST /v1/trash/restore",
    "POST /v1/trash/empty",
    "POST /v1/ended-protections",
    "GET /v1/policies",
    "GET /v1/pools",
    "GET /v1/devices",
    "GET /v1/volumes",
    "GET /v1/cluster/cordons",
    "GET /v1/subnet",
    "GET /v1/lans",
    "POST /v1/net/join",
    "GET /v1/net/tunnel",
    "GET /v1/domains",
    "POST /v1/domains/{domain}",
    "POST /v1/domains/{domain}/renew",
    "DELETE /v1/domains/{domain}",
];

fn project(name: &str) -> ProjectName {
    name.parse().unwrap()
}

async fn put_project(admin: &Client, mut definition: Value) {
    // The fake hypervisor has no router that could restrict a guest.
    definition["outbound"] = json!("all");
    let definition: Project = serde_json::from_value(definition).unwrap();
    let request = PutProject::new(definition);
    admin.put_project(&request).await.unwrap();
}

async fn until_teams_work(admin: &Client) {
    let mut probe = PutProject::new(Project::new(project("probe")));
    probe.dry_run = true;
    until("the feature level of projects", async || {
        admin.put_project(&probe).await.is_ok()
    })
    .await;
}

/// Connection of one key to one node.
struct Caller {
    _transport: Transport,
    connection: Connection,
}

impl Caller {
    async fn new(key: SecretKey, node: &Node, protocol: Protocol) -> Self {
        let transport = endpoint(key, node).await;
        Self {
            connection: connect(&transport, node, protocol).await,
            _transport: transport,
        }
    }

    /// Returns the status and the text of an answer. The first word of `line` is the method.
    async fn ask(
        &self,
        line: &str,
        headers: &[(&str, &str)],
        body: &Value,
    ) -> (StatusCode, String) {
        let (method, path) = line.split_once(' ').unwrap();
        let mut request = request(method, path, headers);
        if !body.is_null() {
            *request.body_mut() = body.to_string().into();
        }
        let sent = tokio::time::timeout(TIMEOUT, wire::send(&self.connection, request));
        let answer = sent.await.expect(line).unwrap();
        let status = answer.status();
        let is_stream = status.is_success() && !answer.headers().contains_key("content-length");
        let patience = if is_stream { QUIET } else { TIMEOUT };

        let mut body = answer.into_body();
        let mut bytes = Vec::new();
        while let Ok(Some(Ok(frame))) = tokio::time::timeout(patience, body.frame()).await {
            bytes.extend_from_slice(&frame.into_data().unwrap_or_default());
        }
        (status, String::from_utf8_lossy(&bytes).into_owned())
    }

    async fn succeeds(&self, line: &str, body: Value) -> String {
        let (status, text) = self.ask(line, &[("x-blixard-project", "*")], &body).await;
        assert!(status.is_success(), "{line}: {status} {text}");
        text
    }
}

/// Two nodes with the projects `shop` and `lab`. The VMs run on the second node.
struct Team {
    bench: Bench,
    nodes: Vec<Node>,
    client: Client,
    admin: Caller,
    shop_key: SecretKey,
}

impl Team {
    async fn new() -> Self {
        let bench = Bench::new();
        let (_, nodes, client) = bench.cluster(2, &[], 1).await;
        let client = client.in_project(None);
        until_teams_work(&client).await;
        put_project(&client, json!({ "name": "shop" })).await;
        let lab = json!({ "name": "lab", "domains": ["secret-lab.test@all"] });
        put_project(&client, lab).await;
        import(&client, "shared", kernel(1, 4096)).await;
        let in_lab = bench.client(&nodes[0]).await;
        let in_lab = in_lab.in_project(Some(&project("lab")));
        import(&in_lab, "secret-image", kernel(2, 4096)).await;

        let admin_key = bench.user("user").client_key().unwrap();
        let admin = Caller::new(admin_key, &nodes[0], Protocol::Api).await;
        for volume in ["secret-volume.lab", "secret-volume", "data.shop"] {
            let line = format!("PUT /v1/volumes/{volume}");
            admin.succeeds(&line, json!({ "size": "4M" })).await;
        }
        for name in ["secret-policy.lab", "secret-policy"] {
            let policy = json!({ "name": name, "labels": { "secret-key": "other" }, "ha": true });
            let line = format!("PUT /v1/policies/{name}");
            admin.succeeds(&line, json!({ "definition": policy })).await;
        }
        for domain in ["secret-lab.test", "secret-default.test"] {
            let line = format!("POST /v1/domains/{domain}");
            admin.succeeds(&line, json!({ "health_path": "/up" })).await;
        }
        for (name, image) in [
            ("secret-vm.lab", "secret-image"),
            ("secret-vm", "shared"),
            ("secret-old.lab", "shared"),
            ("web.shop", "shared"),
        ] {
            let mut definition = definition(name, image);
            definition["placement"] = json!({ "node": 2 });
            if name.contains(SECRET) {
                definition["labels"] = json!({ "secret-key": "secret-value" });
            }
            let line = format!("PUT /v1/definitions/{name}");
            admin
                .succeeds(&line, json!({ "definition": definition }))
                .await;
            until_phase(&client, name, "running").await;
        }
        admin
            .succeeds("DELETE /v1/vms/secret-old.lab", Value::Null)
            .await;
        until("the trash to have the VM", async || {
            let trash = admin.succeeds("GET /v1/trash", Value::Null).await;
            let vms = admin.succeeds("GET /v1/vms", Value::Null).await;
            trash.contains("secret-old") && !vms.contains("secret-old")
        })
        .await;

        let shop_key = SecretKey::generate();
        let grant = PutGrant::new(Operator, Some(project("shop")));
        client.put_grant(shop_key.id(), &grant).await.unwrap();
        Self {
            bench,
            nodes,
            client,
            admin,
            shop_key,
        }
    }

    async fn shop(&self, node: usize) -> Caller {
        Caller::new(self.shop_key.clone(), &self.nodes[node], Protocol::Api).await
    }

    /// Returns all that an admin sees of the objects outside of `shop`.
    async fn others(&self) -> Vec<String> {
        let mut answers = Vec::new();
        for project in ["lab", "default"] {
            for path in [
                "definitions",
                "trash",
                "operations",
                "clients",
                "lans",
                "targets",
                "policies",
                "domains",
            ] {
                let line = format!("GET /v1/{path}");
                let headers = [("x-blixard-project", project)];
                let (status, text) = self.admin.ask(&line, &headers, &Value::Null).await;
                assert!(status.is_success(), "{line}: {text}");
                answers.push(text);
            }
        }
        for vm in self.client.vms(false).await.unwrap() {
            if vm.name.project() != "shop" {
                answers.push(format!("{} {} {:?}", vm.name, vm.phase, vm.node));
            }
        }
        let volumes = self.client.volumes().await.unwrap();
        let volumes = serde_json::to_string(&volumes).unwrap();
        answers.push(volumes.matches("secret-volume").count().to_string());
        let images = self.client.images().await.unwrap();
        answers.extend(images.iter().map(|image| image.name.to_string()));
        answers
    }
}

fn definition(name: &str, image: &str) -> Value {
    json!({ "name": name, "image": image, "memory": "64M", "disks": [{ "size": "4M" }] })
}

/// Asks about an object of another project, and about one that does not exist. Both must be refused in the same words.
async fn assert_hidden(caller: &Caller, line: &str, headers: &[(&str, &str)], body: &Value) {
    let (status, text) = caller.ask(line, headers, body).await;
    assert!(status.is_client_error(), "{line} {body}: {status} {text}");

    let ghost_body = serde_json::from_str(&body.to_string().replace(SECRET, GHOST)).unwrap();
    let ghost_line = line.replace(SECRET, GHOST);
    let ghost = caller.ask(&ghost_line, headers, &ghost_body).await;
    assert_eq!(
        (status, text.replace(SECRET, GHOST)),
        ghost,
        "{line} {body}"
    );
}

/// Returns each way to name an object of another project in a route: its path, and the project of its header.
fn foreign_paths(path: &str) -> Vec<(String, &'static str)> {
    let paths = |names: &[(&str, &'static str)], start: &str| {
        Vec::from_iter(names.iter().map(|(end, project)| {
            let name = format!("{start}{end}");
            let path = path.replace("{name}", &name).replace("{volume}", &name);
            let path = path.replace("{policy}", &name);
            (filled(&path), *project)
        }))
    };
    let ends = [
        (".lab", "*"),
        ("%2Elab", "shop"),
        ("", "lab"),
        ("", "default"),
    ];
    match path.split('/').nth(2).unwrap() {
        "policies" if path.contains("{policy}") => paths(&ends, "secret-policy"),
        _ if !path.contains("{name}") && !path.contains("{volume}") => Vec::new(),
        "images" | "transfers" => paths(&[("", "*"), ("", "lab")], "secret-image"),
        "volumes" => paths(&ends, "secret-volume"),
        _ => paths(&ends, "secret-vm"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_route_shows_or_changes_another_project() {
    let team = Team::new().await;
    let before = team.others().await;
    assert!(before.concat().contains("secret-value"));

    let mut open = Vec::new();
    // The first node forwards requests about VMs to the second.
    for node in [0, 1] {
        let shop = team.shop(node).await;
        let headers: [&[(&str, &str)]; 4] = [
            &[],
            &[("x-blixard-project", "*")],
            &[("x-blixard-project", "lab")],
            &[("x-blixard-project", "default")],
        ];
        for rule in rules() {
            let method = &rule.method;
            for (path, project) in foreign_paths(rule.path) {
                let headers = [("x-blixard-project", project)];
                assert_hidden(&shop, &format!("{method} {path}"), &headers, &Value::Null).await;
            }

            let line = format!(
                "{method} {}",
                filled(&rule.path.replace("{project}", "lab"))
            );
            for (index, headers) in headers.into_iter().enumerate() {
                let (status, text) = shop.ask(&line, headers, &Value::Null).await;
                assert!(!text.contains(SECRET), "{line} {headers:?}: {text}");
                let names_lab = text.contains("\"lab\"") || text.contains(".lab");
                assert!(index == 2 || !names_lab, "{line} {headers:?}: {text}");

                let is_named = [
                    "/v1/vms/",
                    "/v1/definitions/",
                    "/v1/volumes/",
                    "/v1/policies/",
                ]
                .iter()
                .any(|start| rule.path.starts_with(start));
                if node == 0 && index == 0 && !is_named && status != StatusCode::FORBIDDEN {
                    open.push(format!("{method} {}", rule.path));
                }
            }
        }

        // The answers about the project's own VM name no other one.
        for rule in rules().iter().filter(|rule| rule.method == "GET") {
            if rule.path.starts_with("/v1/vms/") && !rule.path.ends_with("/disk") {
                let line = format!("GET {}", filled(&rule.path.replace("{name}", "web")));
                let (status, text) = shop.ask(&line, &[], &Value::Null).await;
                assert!(status != StatusCode::FORBIDDEN, "{line}: {text}");
                assert!(!text.contains(SECRET), "{line}: {text}");
            }
        }
        for line in ["GET /v1/vms", "GET /v1/definitions", "GET /v1/events"] {
            assert!(shop.succeeds(line, Value::Null).await.contains("web.shop"));
        }
    }
    let mut expected = OPEN.to_vec();
    expected.sort_unstable();
    open.sort_unstable();
    assert_eq!(open, expected);
    assert_eq!(team.others().await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_body_reaches_into_another_project() {
    let team = Team::new().await;
    let before = team.others().await;
    let shop = team.shop(0).await;

    let with = |key: &str, value: Value| {
        let mut new = definition("new.shop", "shared");
        new[key] = value;
        new
    };
    let mut requests = vec![
        (
            "POST /v1/vms/secret-vm.lab/clone",
            json!({ "name": "copy.shop" }),
        ),
        ("POST /v1/vms/web/clone", json!({ "name": "secret-vm.lab" })),
        (
            "POST /v1/vms/web/change",
            json!({ "name": "secret-vm.lab" }),
        ),
        (
            "POST /v1/vms",
            serde_json::to_value(vm("new.shop", "secret-image")).unwrap(),
        ),
        (
            "POST /v1/vms",
            serde_json::to_value(vm("secret-vm.lab", "shared")).unwrap(),
        ),
        (
            "POST /v1/trash/restore",
            json!({ "entry": "secret-old.lab", "name": "old.shop" }),
        ),
        (
            "POST /v1/trash/empty",
            json!({ "entry": "secret-old.lab", "is_confirmed": true }),
        ),
        (
            "POST /v1/operations",
            json!({ "detach": { "volume": "secret-volume.lab" } }),
        ),
        (
            "POST /v1/operations",
            json!({ "restore_snapshot": { "vm": "secret-vm.lab", "snapshot": "a" } }),
        ),
        ("GET /v1/events?vm=secret-vm.lab", Value::Null),
        ("GET /v1/vms/web/reach?to=secret-vm.lab&port=7", Value::Null),
        (
            "GET /v1/images/shared/compare?with=secret-image",
            Value::Null,
        ),
    ];
    let health_check = json!({ "health_path": "/other" });
    requests.extend([
        ("POST /v1/domains/secret-lab.test", health_check.clone()),
        ("POST /v1/domains/secret-default.test", health_check),
        ("POST /v1/domains/secret-lab.test/renew", Value::Null),
        ("DELETE /v1/domains/secret-lab.test", Value::Null),
        ("DELETE /v1/domains/secret-default.test", Value::Null),
    ]);
    for dry_run in [true, false] {
        let mut cd = with("image", json!("secret-image"));
        cd["cdrom"] = json!(true);
        for new in [
            cd,
            with("image", json!("secret-image")),
            with("volumes", json!(["secret-volume.lab"])),
            with("hardware", json!({ "cds": [{ "image": "secret-image" }] })),
            with("name", json!("secret-vm.lab")),
        ] {
            let body = json!({ "definition": new, "dry_run": dry_run });
            requests.push(("POST /v1/definitions", body));
        }
        let renamed = definition("secret-vm.lab", "shared");
        let body = json!({ "definition": renamed, "dry_run": dry_run });
        requests.push(("PUT /v1/definitions/web", body));
        let body = json!({ "size": "8M", "image": "secret-image", "dry_run": dry_run });
        requests.push(("PUT /v1/volumes/new", body));
    }
    for (line, body) in &requests {
        let (status, text) = shop.ask(line, &[], body).await;
        // A malformed request would be refused for any key.
        assert_ne!(status, StatusCode::BAD_REQUEST, "{line} {body}: {text}");
        assert_hidden(&shop, line, &[], body).await;
    }

    // The hash of another project's upload does not give its content.
    let content = bytes::Bytes::from(kernel(3, 4096));
    let upload = futures::stream::iter([std::io::Result::Ok(content)]);
    let hash = team.client.upload(upload).await.unwrap().hash;
    let body =
        json!({ "name": "stolen", "source": { "kind": "kernel", "kernel": hash, "cmdline": "" } });
    let (status, text) = shop.ask("POST /v1/images", &[], &body).await;
    assert_eq!(status, StatusCode::NOT_FOUND, "{text}");

    let steps =
        json!([{ "stop": { "name": "secret-vm.lab" } }, { "delete": { "name": "secret-vm.lab" } }]);
    shop.ask("POST /v1/vm-batches", &[], &json!({ "steps": steps }))
        .await;
    shop.succeeds("POST /v1/trash/empty", json!({ "is_confirmed": true }))
        .await;
    assert_eq!(team.others().await, before);

    // The same requests work within the project.
    let body = json!({ "definition": with("volumes", json!(["data"])) });
    shop.succeeds("POST /v1/definitions", body).await;
    shop.succeeds("POST /v1/vms/web/change", json!({ "name": "www" }))
        .await;
    assert!(team.client.vm(&"www.shop".parse().unwrap()).await.is_ok());
}

/// A node that another member asks by a VM's id looks up the project itself.
#[tokio::test(flavor = "multi_thread")]
async fn a_forwarded_request_stays_within_its_project() {
    let mut team = Team::new().await;
    let id_of = async |name: &str| team.client.vm(&name.parse().unwrap()).await.unwrap().id;
    let own = id_of("web.shop").await;
    let foreign = id_of("secret-vm.lab").await;

    team.nodes.pop().unwrap().shutdown().await;
    let key = load_or_create_key(&team.bench.path("data2").join("node.key")).unwrap();
    let member = Caller::new(key, &team.nodes[0], Protocol::Peer).await;
    let client = EndpointId::to_string(&team.shop_key.id());
    let headers = [("x-blixard-client", client.as_str())];
    let ask = async |line: String| member.ask(&line, &headers, &Value::Null).await;

    for end in ["console", "logs", "tunnel?port=22"] {
        let unknown = ask(format!("GET /vms/{}/{end}", "0".repeat(32))).await;
        assert!(unknown.0.is_client_error(), "{unknown:?}");
        assert_eq!(ask(format!("GET /vms/{foreign}/{end}")).await, unknown);
        assert_ne!(ask(format!("GET /vms/{own}/{end}")).await, unknown);
    }
    for path in ["/transfers", "/shares"] {
        assert_eq!(ask(format!("GET {path}")).await.0, StatusCode::FORBIDDEN);
    }
}

/// Released clients send no header, and reject a name with a dot.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_without_the_header_sees_only_the_project_default() {
    let team = Team::new().await;
    for rule in rules().iter().filter(|rule| rule.method == "GET") {
        let is_new = ["/v1/projects", "/v1/logs", "/v1/audit"]
            .iter()
            .any(|start| rule.path.starts_with(start));
        if is_new {
            continue;
        }
        let path = filled(&rule.path.replace("{node}", "2"));
        let line = format!("GET {path}");
        let (_, text) = team.admin.ask(&line, &[], &Value::Null).await;
        // Released clients take the names in these plans as plain text.
        let is_plan = ["/drain", "/losses", "/what-if"]
            .iter()
            .any(|end| path.ends_with(end));
        let has_project = text.contains("\"secret-vm.lab\"") || text.contains("\"web.shop\"");
        assert!(is_plan || !has_project, "{line}: {text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn parallel_creations_keep_a_quota_when_the_leader_dies() {
    let bench = Bench::new();
    let mut hosts = Vec::new();
    for config in &bench.configs(3, &[]) {
        hosts.push(Host::start(&bench, config).await);
    }
    let first = bench.client(&hosts[0].node).await;
    until("three voters", async || voters(&first).await == Some(3)).await;
    until_teams_work(&first).await;
    put_project(&first, json!({ "name": "shop", "vms": 5 })).await;
    import(&first, "tiny", kernel(1, 4096)).await;

    let leader = first.cluster(false).await.unwrap().leader.unwrap();
    let at = hosts.iter().position(|host| host.config.id == leader);
    let doomed = hosts.remove(at.unwrap());
    let mut clients = Vec::new();
    for host in &hosts {
        clients.push(bench.client(&host.node).await.in_project(None));
    }

    let created = tokio::sync::Notify::new();
    let create = async |index: usize| {
        let request = vm(&format!("web{index}.shop"), "tiny");
        let mut is_over_quota = false;
        until("an answer", async || {
            match clients[index % 2].create_vm(&request).await {
                Ok(_) => created.notify_one(),
                Err(ClientError::Fault(fault)) if fault.code == ErrorCode::NameTaken => {}
                Err(ClientError::Fault(fault)) if fault.code == ErrorCode::OverQuota => {
                    is_over_quota = true;
                }
                Err(_) => return false,
            }
            true
        })
        .await;
        is_over_quota
    };
    // Most requests begin while the leader dies.
    let early = futures::future::join_all((0..3).map(&create));
    let late = async {
        created.notified().await;
        let rest = futures::future::join_all((3..20).map(&create));
        futures::join!(rest, doomed.kill()).0
    };
    let (early, late) = futures::join!(early, late);

    let refused = early
        .into_iter()
        .chain(late)
        .filter(|is_refused| *is_refused)
        .count();
    assert_eq!(refused, 15);
    assert_eq!(clients[0].vms(false).await.unwrap().len(), 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lowered_quota_stops_neither_a_drain_nor_a_start_after_a_loss() {
    let bench = Bench::new();
    let (_, mut nodes, client) = bench.three().await;
    let client = client.in_project(None);
    until_teams_work(&client).await;
    put_project(&client, json!({ "name": "shop", "vms": 1 })).await;
    import(&client, "tiny", kernel(1, 4096)).await;
    let admin_key = bench.user("user").client_key().unwrap();
    let admin = Caller::new(admin_key, &nodes[0], Protocol::Api).await;
    let cordon = async |node: u64, drains: bool| {
        let line = format!("PUT /v1/nodes/{node}/cordon");
        admin
            .succeeds(&line, json!({ "drains": drains, "allows_cold": drains }))
            .await;
    };

    cordon(1, false).await;
    cordon(3, false).await;
    let web = json!({ "name": "web.shop", "image": "tiny", "memory": "64M" });
    admin
        .succeeds("POST /v1/definitions", json!({ "definition": web }))
        .await;
    assert_eq!(
        until_phase(&client, "web.shop", "running").await.node,
        Some(NodeId(2))
    );
    put_project(
        &client,
        json!({ "name": "shop", "vms": 0, "vcpus": 0, "memory": "1M" }),
    )
    .await;
    let runs_on = async |node: u64| {
        until_vm(&client, "web.shop", "another node", |vm| {
            vm.node == Some(NodeId(node)) && vm.phase == "running"
        })
        .await;
    };

    admin
        .succeeds("DELETE /v1/nodes/3/cordon", Value::Null)
        .await;
    cordon(2, true).await;
    runs_on(3).await;

    admin
        .succeeds("DELETE /v1/nodes/1/cordon", Value::Null)
        .await;
    nodes.pop().unwrap().shutdown().await;
    until("the removal of the lost node", async || {
        client.remove_node(NodeId(3), true).await.is_ok()
    })
    .await;
    until_phase(&client, "web.shop", "stopped").await;
    client.start_vm(&"web.shop".parse().unwrap()).await.unwrap();
    runs_on(1).await;
}
