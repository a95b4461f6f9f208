//! Pulls from a model of Docker Hub: tokens, limits, a storage server, and content that is wrong. The images here are
//! containerDisks, or fail before they need a kernel.

use std::os::unix::fs::PermissionsExt;
use std::sync::{Arc, Mutex};

use serde_json::json;

use crate::program::registry::{Registry, digest_of, layer_of};
use crate::test_node::{Exit, TestEnv};
use crate::web_server::{Request, WebServer, response};

const CHALLENGE: &str = "401 Unauthorized\r\n\
    www-authenticate: Bearer realm=\"https://auth.docker.io/token\",service=\"registry.docker.io\"";
/// The user `ada` with the password `pw`.
const LOGIN: &str = "YWRhOnB3";

#[derive(Default)]
struct Hub {
    registry: Registry,
    /// Number of the last token, and the requests for which it is still valid.
    token: usize,
    uses_left: usize,
    is_private: bool,
}

impl Hub {
    fn answer(&mut self, request: &Request, earlier: usize) -> Vec<u8> {
        let path = request.path();
        let authorization = request.header("authorization");
        match request.header("host").unwrap_or_default() {
            "auth.docker.io" => {
                let has_login = authorization == Some(&format!("Basic {LOGIN}"));
                if authorization.is_some() && !has_login {
                    return response("401 Unauthorized", "");
                }
                self.token += 1;
                self.uses_left = if has_login || !self.is_private { 3 } else { 0 };
                response(
                    "200 OK",
                    json!({ "access_token": self.token.to_string() }).to_string(),
                )
            }
            "storage.test" => response(
                "200 OK",
                &self.registry.0[path.trim_start_matches("/stored")],
            ),
            _ if authorization != Some(&format!("Bearer {}", self.token))
                || self.uses_left == 0 =>
            {
                response(CHALLENGE, "")
            }
            _ if path.ends_with("/limited") => {
                response("429 Too Many Requests\r\nretry-after: 0", "")
            }
            _ if path.ends_with("/latest") && earlier == 1 => {
                response("429 Too Many Requests\r\nretry-after: 1", "")
            }
            _ => {
                self.uses_left -= 1;
                match self.registry.0.get(path) {
                    None => response("404 Not Found", ""),
                    Some(_) if path.contains("/blobs/") => response(
                        &format!(
                            "307 Temporary Redirect\r\nlocation: https://storage.test/stored{path}"
                        ),
                        "",
                    ),
                    Some(content) if request.method() == "HEAD" => response(
                        &format!("200 OK\r\ndocker-content-digest: {}", digest_of(content)),
                        "",
                    ),
                    Some(content) => response("200 OK", content),
                }
            }
        }
    }
}

/// Starts a hub with the containerDisk `library/disk`. Returns the path of its layer too.
fn start_hub(env: &TestEnv) -> (WebServer, Arc<Mutex<Hub>>, String) {
    env.shell("mkdir -p layer/disk layer/proc docker config");
    env.disk("layer/disk/system.img", 1);
    let mut hub = Hub::default();
    let layer = hub.registry.push(
        "library/disk",
        &json!(null),
        &[layer_of(&env.path("layer"))],
    );
    let hub = Arc::new(Mutex::new(hub));
    let shared = hub.clone();
    let server = WebServer::start(env, move |request, earlier| {
        shared.lock().unwrap().answer(request, earlier)
    });
    (server, hub, layer)
}

#[test]
fn a_pull_outlasts_limits_and_tokens_and_gives_none_to_another_host() {
    let env = TestEnv::new();
    let node = env.node();
    let (server, hub, _) = start_hub(&env);
    let path = format!(
        "{}:{}",
        env.path("docker").display(),
        std::env::var("PATH").unwrap()
    );
    let variables = [
        ("DOCKER_CONFIG", "docker"),
        ("PATH", &path),
        ("BLIXARD_NODE_ADDR", node.registry()),
    ];
    let run = |line: &str| server.run_with(&env, line, &variables);

    // The output of the failing program must not appear, because it may have a secret.
    env.write("docker/config.json", r#"{ "credsStore": "broken" }"#);
    let program = env.write(
        "docker/docker-credential-broken",
        "#!/bin/sh\ncat; echo hidden; exit 1\n",
    );
    std::fs::set_permissions(program, std::fs::Permissions::from_mode(0o755)).unwrap();
    let pulled = run("image import docker.io/disk").succeeds();
    let digest = digest_of(&hub.lock().unwrap().registry.0["/v2/library/disk/manifests/latest"]);
    assert!(
        pulled.stdout.starts_with("image disk is imported: disk, 3"),
        "{pulled:?}"
    );
    assert!(
        pulled
            .stderr
            .contains(&format!("docker.io/library/disk@{digest}")),
        "{pulled:?}"
    );
    assert!(
        pulled
            .stderr
            .contains("docker-credential-broken has failed")
            && !pulled.stderr.contains("hidden"),
        "{pulled:?}"
    );
    run("image export disk copy.img").succeeds();
    env.shell("cmp copy.img layer/disk/system.img; test -z \"$(ls cache/blixard/downloads)\"");

    let requests = server.requests();
    let stored = Vec::from_iter(
        requests
            .iter()
            .filter(|request| request.header("host") == Some("storage.test")),
    );
    assert_eq!(
        Vec::from_iter(stored.iter().map(|request| request.header("authorization"))),
        [None, None]
    );
    assert_eq!(hub.lock().unwrap().token, 2);

    let store_login = |login: &str| {
        let config = json!({ "auths": { "https://index.docker.io/v1/": { "auth": login } } });
        env.write("docker/config.json", config.to_string());
    };
    store_login("YWRhOm9sZA==");
    let pinned = format!("image import docker://disk@{digest}");
    assert!(run(&pinned).succeeds().stderr.contains("refuses the login"));
    hub.lock().unwrap().is_private = true;
    assert!(
        run(&pinned)
            .ends_with(Exit::Failure)
            .stderr
            .contains("docker login docker.io")
    );
    store_login(LOGIN);
    run(&pinned).succeeds();
}

#[test]
fn a_tag_costs_a_pull_only_when_its_content_is_new() {
    let env = TestEnv::new();
    let node = env.node();
    let (server, hub, _) = start_hub(&env);
    let variables = [
        ("DOCKER_CONFIG", "docker"),
        ("BLIXARD_NODE_ADDR", node.registry()),
    ];
    // Returns the number of manifests that an import downloads.
    let import = |name: &str| {
        let earlier = server.requests().len();
        let line = format!("image import docker.io/disk --name {name}");
        server.run_with(&env, &line, &variables).succeeds();
        let requests = server.requests().split_off(earlier);
        let is_pull = |request: &&Request| {
            request.method() == "GET" && request.path().contains("/manifests/")
        };
        requests.iter().filter(is_pull).count()
    };

    assert!(import("first") >= 2);
    assert_eq!(import("first"), 0);

    env.disk("layer/disk/system.img", 2);
    let layers = [layer_of(&env.path("layer"))];
    let mut hub = hub.lock().unwrap();
    hub.registry.push("library/disk", &json!(null), &layers);
    drop(hub);
    assert!(import("second") >= 2);
    let export = "image export second copy.img";
    server.run_with(&env, export, &variables).succeeds();
    env.shell("cmp copy.img layer/disk/system.img");
}

#[test]
fn wrong_content_leaves_no_image_and_names_its_cause() {
    let env = TestEnv::new();
    let node = env.node();
    let (server, hub, layer) = start_hub(&env);
    let variables = [
        ("DOCKER_CONFIG", "docker"),
        ("BLIXARD_NODE_ADDR", node.registry()),
    ];
    let fails = |source: &str, exit: Exit, text: &str| {
        let failed = server
            .run_with(&env, &format!("image import {source}"), &variables)
            .ends_with(exit);
        assert!(failed.stderr.contains(text), "{failed:?}");
    };
    let put = |path: &str, content: Vec<u8>| {
        hub.lock()
            .unwrap()
            .registry
            .0
            .insert(path.to_owned(), content)
            .unwrap_or_default()
    };

    fails(
        "docker.io/disk --architecture arm64",
        Exit::Conflict,
        "no linux/arm64, only [linux/amd64]",
    );
    fails(
        "docker.io/disk:7",
        Exit::Failure,
        "check the name and the tag",
    );
    fails("docker.io/Disk", Exit::Usage, "lower-case");
    let other = digest_of(b"other");
    put(
        &format!("/v2/library/disk/manifests/{other}"),
        b"{}".to_vec(),
    );
    fails(
        &format!("docker.io/disk@{other}"),
        Exit::Damaged,
        "has the digest",
    );

    let mut content = put(&layer, b"short".to_vec());
    fails("docker.io/disk", Exit::Damaged, "was expected");
    content.push(0);
    put(&layer, content);
    fails("docker.io/disk", Exit::Damaged, "more than the expected");

    env.write("layer/program", "text");
    let archives = [layer_of(&env.path("layer"))];
    for (name, process) in [
        ("foreign", json!({ "Cmd": ["/program"], "User": "web" })),
        ("web", json!({ "Cmd": ["/program"] })),
    ] {
        hub.lock()
            .unwrap()
            .registry
            .push(&format!("library/{name}"), &process, &archives);
    }
    fails("docker.io/foreign", Exit::Conflict, "/etc/passwd lacks");
    fails("docker.io/web --data", Exit::Usage, "is a container");

    env.write(
        "config/images.toml",
        "debian_mirror = 'https://storage.test/stored/debian/'",
    );
    put(
        "/debian/dists/trixie/InRelease",
        b"Codename: trixie\n".to_vec(),
    );
    fails("docker.io/web", Exit::Damaged, "lacks Debian's signature");

    // A mistyped path goes to no server.
    let requests = server.requests().len();
    fails("images/disk", Exit::Failure, "No such file");
    fails(
        "example.org/disk.qcow2",
        Exit::Failure,
        "a URL begins with https://",
    );
    assert_eq!(server.requests().len(), requests);
    assert_eq!(
        server
            .run_with(&env, "image list -o name", &variables)
            .succeeds()
            .stdout,
        ""
    );
}

#[test]
fn the_login_of_podman_counts_and_a_limit_advises_a_login() {
    let env = TestEnv::new();
    let node = env.node();
    let (server, hub, _) = start_hub(&env);
    let variables = [
        ("DOCKER_CONFIG", "docker"),
        ("REGISTRY_AUTH_FILE", "auth.json"),
        ("BLIXARD_NODE_ADDR", node.registry()),
    ];
    let run = |line: &str| server.run_with(&env, line, &variables);

    let limited = run("image import docker.io/disk:limited").ends_with(Exit::Failure);
    assert!(
        limited.stderr.contains("`docker login docker.io`"),
        "{limited:?}"
    );

    hub.lock().unwrap().is_private = true;
    run("image import docker.io/disk").ends_with(Exit::Failure);
    env.write(
        "auth.json",
        json!({ "auths": { "docker.io": { "auth": LOGIN } } }).to_string(),
    );
    run("image import docker.io/disk").succeeds();
}

#[test]
fn a_saved_image_is_imported_unless_it_is_damaged_or_has_several_images() {
    let env = TestEnv::new();
    let node = env.node();
    env.shell("mkdir -p layer/disk saved/one saved/two");
    env.disk("layer/disk/system.img", 1);
    let layer = layer_of(&env.path("layer"));
    let digests = [digest_of(&layer), digest_of(&layer)];
    env.write("saved/one/layer.tar", &layer);
    env.write(
        "saved/config.json",
        json!({ "rootfs": { "diff_ids": digests } }).to_string(),
    );
    env.shell("ln -s ../one/layer.tar saved/two/layer.tar");

    let image = json!({ "Config": "config.json", "Layers": ["one/layer.tar", "two/layer.tar"] });
    let import = |images: serde_json::Value| {
        env.write("saved/manifest.json", images.to_string());
        env.shell("tar -C saved -czf app.tar.gz manifest.json config.json one two");
        env.run(&[
            "image",
            "import",
            "app.tar.gz",
            "--name",
            "app",
            "--addr",
            node.registry(),
        ])
    };
    let refused = import(json!([image, image])).ends_with(Exit::Conflict);
    assert!(refused.stderr.contains("several images"), "{refused:?}");
    let imported = import(json!([image])).succeeds();
    assert!(
        imported.stdout.starts_with("image app is imported: disk"),
        "{imported:?}"
    );

    env.write("saved/one/layer.tar", [&layer[..], &[0; 512]].concat());
    import(json!([image])).ends_with(Exit::Damaged);
}
