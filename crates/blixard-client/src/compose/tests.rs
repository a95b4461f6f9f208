//! Whole projects, from their files to their definitions, notes and refusals.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use blixard_core::VmDefinition;
use serde_json::{Value, json};

use super::*;
use crate::wait::Readiness;

const FOLDER: &str = "/home/ada/shop";

/// Translates a project. The files whose names begin with `compose` are its Compose files.
fn translate_with(files: &[(&str, &str)], options: &ComposeOptions) -> Result<Stack, Vec<String>> {
    let folder = Path::new(FOLDER);
    let mut sources = Vec::new();
    let mut others = BTreeMap::<PathBuf, Vec<u8>>::new();
    for (name, text) in files {
        if name.starts_with("compose") {
            sources.push(Source {
                name: name.to_string(),
                text: text.to_string(),
            });
        } else {
            others.insert(folder.join(name), text.as_bytes().to_vec());
        }
    }
    translate(&sources, folder, options, &others)
}

fn stack(files: &[(&str, &str)]) -> Stack {
    translate_with(files, &ComposeOptions::default()).unwrap()
}

fn refusals(files: &[(&str, &str)]) -> Vec<String> {
    translate_with(files, &ComposeOptions::default()).unwrap_err()
}

/// Returns a file with the service `app`, whose keys begin in line 4.
fn app(keys: &str) -> String {
    let keys = keys.replace('\n', "\n    ");
    format!("services:\n  app:\n    image: app\n    {keys}\n")
}

fn vm(stack: &Stack, name: &str) -> Value {
    let service = stack.services.iter().find(|service| service.name == name);
    json!(service.unwrap().definition)
}

/// Checks that the messages are exactly these, each by its line and a piece of its text.
#[track_caller]
fn check_lines(messages: &[String], expected: &[(usize, &str)]) {
    assert_eq!(messages.len(), expected.len(), "{messages:#?}");
    for (message, (line, piece)) in messages.iter().zip(expected) {
        let is_expected =
            message.starts_with(&format!("compose.yaml:{line}: ")) && message.contains(piece);
        assert!(
            is_expected,
            "expected {piece:?} in line {line}: {messages:#?}"
        );
    }
}

#[test]
fn each_key_of_a_service_reaches_its_property() {
    let file = app("restart: unless-stopped\n\
        entrypoint: /start --now\n\
        command: sh -c 'echo \"a  b\"' c\\ d\n\
        working_dir: /srv//app/\n\
        user: www-data:33\n\
        hostname: shop.example\n\
        init: true\n\
        read_only: true\n\
        tmpfs: /tmp\n\
        cap_add: [NET_ADMIN]\n\
        sysctls: [net.ipv4.ip_forward=1]\n\
        extra_hosts: ['nas:192.0.2.9', 'six=[::1]']\n\
        stop_signal: SIGINT\n\
        stop_grace_period: 1m30.2s\n\
        healthcheck: {test: ping || exit 1, interval: 500ms, retries: 4}\n\
        deploy: {resources: {limits: {memory: 1.5g, cpus: '1.5'}}}\n\
        ports: [8080:80, '127.0.0.1:53-54:63-64/udp', {target: 1, published: 2, host_ip: 0.0.0.0}]\n\
        x-blixard: {ha: true, disk: 9G, backup: {target: nas, keep: 3d}, allow: ['proxy:80']}");
    let translated = stack(&[("compose.yaml", &file)]);
    let expected = json!({
        "name": "app",
        "image": "unresolved",
        "labels": {"blixard.network.shop-default": "member"},
        "vcpus": 2,
        "memory": "1664M",
        "disks": [{"size": "9G"}],
        "network_cards": [{
            "publish": ["8080:80/tcp", "127.0.0.1:53:63/udp", "127.0.0.1:54:64/udp", "2:1/tcp"],
            "isolate": true,
            "allow": ["blixard.network.shop-default=member", "proxy:80/tcp"],
        }],
        "restart": "always",
        "ha": true,
        "backup": {"target": "nas", "keep": "3d"},
        "container": {
            "entrypoint": ["/start", "--now"],
            "command": ["sh", "-c", "echo \"a  b\"", "c d"],
            "workdir": "/srv/app",
            "user": "www-data:33",
            "hostname": "shop.example",
            "init": true,
            "read_only": ["/"],
            "tmpfs": ["/tmp"],
            "privileged": true,
            "sysctls": {"net.ipv4.ip_forward": "1"},
            "hosts": {"nas": "192.0.2.9", "six": "::1"},
            "stop_signal": "SIGINT",
            "stop_timeout": "91s",
            "health_check": {"command": ["/bin/sh", "-c", "ping || exit 1"], "interval": "1s", "retries": 4},
        },
    });
    let service = &translated.services[0];
    assert_eq!(
        service.definition,
        serde_json::from_value::<VmDefinition>(expected).unwrap()
    );
    assert_eq!(
        service.reference.as_ref().unwrap().to_string(),
        "docker.io/library/app"
    );
    check_lines(&translated.notes, &[(2, "publish_on"), (13, "privileged")]);
}

#[test]
fn the_shell_wins_over_dotenv_and_environment_over_env_file() {
    let file = app(
        "env_file: [a.env, {path: raw.env, format: raw}, {path: none, required: false}]\n\
        environment:\n  SET: $SHELL_WINS ${EMPTY:-d}${EMPTY-e}${EMPTY:+f}${EMPTY+g} $$X ${NONE:-${PLAIN}}\n  \
        PLAIN:\n  REMOVED:\n  NUMBER: 1.50\n  PROJECT: $COMPOSE_PROJECT_NAME$MISSING",
    );
    let mut options = ComposeOptions::default();
    options
        .variables
        .insert("SHELL_WINS".to_owned(), "shell".to_owned());
    let files = [
        ("compose.yaml", &*file),
        (
            ".env",
            "SHELL_WINS=file\r\nexport PLAIN = a b # comment\r\nEMPTY=\r\n",
        ),
        (
            "a.env",
            "SET=lost\nREMOVED=lost\nSINGLE='$PLAIN\\n'\nDOUBLE=\"$PLAIN\\n\\$\n2\" # comment\n",
        ),
        ("raw.env", "RAW=\"$PLAIN\" # text"),
    ];
    let translated = translate_with(&files, &options).unwrap();
    let expected = json!({
        "SET": "shell dg $X a b",
        "PLAIN": "a b",
        "NUMBER": "1.5",
        "PROJECT": "shop",
        "SINGLE": "$PLAIN\\n",
        "DOUBLE": "a b\n$\n2",
        "RAW": "\"$PLAIN\" # text",
    });
    assert_eq!(vm(&translated, "app")["container"]["env"], expected);
    check_lines(&translated.notes, &[(10, "`MISSING` is not set")]);
}

#[test]
fn a_later_file_brings_back_a_mount_that_was_replaced() {
    let in_memory = app("volumes: [{type: tmpfs, target: /data}]");
    let translated = stack(&[
        ("compose.yaml", &app("volumes: [/data]")),
        ("compose.test.yaml", &in_memory),
        ("compose.prod.yaml", &app("volumes: [/data]")),
    ]);
    let container = &vm(&translated, "app")["container"];
    assert_eq!(container["tmpfs"], Value::Null);
    assert_eq!(container["mounts"].as_object().unwrap().len(), 1);
}

#[test]
fn later_files_anchors_and_extends_merge_by_the_kind_of_each_key() {
    let first = "x-base: &base\n  image: app\n  user: anchor\n  restart: always\n\
        services:\n  a:\n    user: own\n    <<: *base\n    command: [one, two]\n    environment: [A=1, B=1]\n    \
        ports: ['1:1']\n    volumes: [/data]\n    sysctls: {a.b: 1}\n  \
        b:\n    extends: {file: lib/base.yaml, service: base}\n    environment: {B: 2}\n";
    let second = "services:\n  a:\n    command: [three]\n    environment: {B: 2}\n    ports: ['1:1', '2:2']\n    \
        volumes: [{type: tmpfs, target: /data}]\n    restart: !reset\n    sysctls: !override {a.c: 2}\n";
    let translated = stack(&[
        ("compose.yaml", first),
        ("compose.prod.yaml", second),
        (
            "lib/base.yaml",
            "services: {base: {image: base, env_file: own.env, environment: [B=1]}}",
        ),
        ("lib/own.env", "A=beside its file"),
    ]);

    let a = vm(&translated, "a");
    let expected = json!({
        "env": {"A": "1", "B": "2"}, "command": ["three"], "user": "own", "tmpfs": ["/data"], "sysctls": {"a.c": "2"},
    });
    assert_eq!(a["container"], expected);
    assert_eq!(
        a["network_cards"][0]["publish"],
        json!(["1:1/tcp", "2:2/tcp"])
    );
    assert_eq!(a["restart"], "never");
    assert_eq!(
        vm(&translated, "b")["container"]["env"],
        json!({"A": "beside its file", "B": "2"})
    );
}

#[test]
fn services_follow_their_dependencies_and_their_profiles() {
    let file = "services:\n  \
        a: {image: app, depends_on: {z: {condition: service_healthy, restart: true}, tools: {required: false}}}\n  \
        tools: {image: app, profiles: [debug]}\n  \
        z: {image: app, depends_on: [zz]}\n  \
        zz: {image: app}\n";
    let names =
        |stack: &Stack| Vec::from_iter(stack.services.iter().map(|service| service.name.clone()));
    let plain = stack(&[("compose.yaml", file)]);
    assert_eq!(names(&plain), ["zz", "z", "a"]);
    assert_eq!(plain.inactive, ["tools".parse().unwrap()]);
    let expected = Dependency {
        vm: "z".parse().unwrap(),
        readiness: Readiness::Healthy,
        is_required: true,
        passes_restart: true,
    };
    assert_eq!(plain.services[2].dependencies, [expected]);

    let debug = stack(&[("compose.yaml", file), (".env", "COMPOSE_PROFILES=x,debug")]);
    assert_eq!(names(&debug), ["tools", "zz", "z", "a"]);

    let required = file.replace("[zz]", "[tools]");
    check_lines(
        &refusals(&[("compose.yaml", &required)]),
        &[(4, "no active profile")],
    );
    let cycle = file.replace("[zz]", "[a]");
    check_lines(
        &refusals(&[("compose.yaml", &cycle)]),
        &[(2, "cycle among a, z")],
    );
}

#[test]
fn each_kind_of_mount_gets_its_storage_under_a_name_that_lasts() {
    let file = app(
        "volumes:\n  - db_data:/db\n  - ./uploads:/uploads\n  - /cache\n  - ./app.conf:/etc/app.conf\n  \
        - ./site:/site:ro\n  - media:/media:ro\n  - /etc/localtime:/etc/localtime:ro\n  - old:/old\n\
        secrets: [token]\nconfigs: [{source: motd, target: /etc/motd}]",
    ) + "volumes:\n  db_data: {x-blixard: {size: 20G}}\n  old: {external: true}\n  \
           media: {driver_opts: {type: nfs4, o: 'addr=nas,soft', device: ':/films'}}\n\
           secrets: {token: {environment: TOKEN}}\nconfigs: {motd: {content: hello}}\n";
    let translated = stack(&[
        ("compose.yaml", &file),
        (".env", "TOKEN=abc"),
        ("uploads/.gitkeep", ""),
        ("app.conf", "a = 1\r\n"),
        ("site/css/a.css", "b"),
    ]);

    let app = vm(&translated, "app");
    let expected = json!({
        // An apply finds the data only under these names, so they must stay the same in all releases.
        "mounts": {"old": "/old", "shop-db-data": "/db", "shop-uploads-e14071": "/uploads", "shop-app-cache-4a6d16": "/cache"},
        "shares": {"/media": {"source": "nas:/films", "options": "soft,vers=4"}},
        "tmpfs": ["/site"],
        "read_only": ["/media"],
    });
    assert_eq!(app["container"], expected);
    let files = json!({
        "/etc/app.conf": "a = 1\r\n", "/site/css/a.css": "b", "/run/secrets/token": "abc", "/etc/motd": "hello",
    });
    assert_eq!(app["first_boot"]["inline_files"], files);

    let volume = |name: &str| {
        translated
            .volumes
            .iter()
            .find(|volume| volume.name.as_str() == name)
            .unwrap()
    };
    assert_eq!(volume("shop-db-data").size, Some("20G".parse().unwrap()));
    assert!(volume("old").is_external && !volume("shop-db-data").is_external);
    let notes = [(6, "not in `./uploads`"), (8, "read-only copy"), (11, "TZ")];
    check_lines(&translated.notes, &notes);
}

#[test]
fn a_service_admits_the_members_of_its_networks() {
    let file = "services:\n  db: {image: a, networks: [back]}\n  web: {image: a, networks: [back, proxy]}\n  \
        job: {image: a, network_mode: none}\nnetworks: {back: {internal: true}, proxy: {external: true}}\n";
    let translated = stack(&[("compose.yaml", file)]);
    let back = "blixard.network.shop-back=member";
    for (name, card) in [
        (
            "db",
            json!({"isolate": true, "allow": [back], "outbound": "none"}),
        ),
        (
            "web",
            json!({"isolate": true, "allow": [back, "blixard.network.proxy=member"]}),
        ),
        ("job", json!({"isolate": true, "outbound": "none"})),
    ] {
        assert_eq!(
            vm(&translated, name)["network_cards"],
            json!([card]),
            "{name}"
        );
    }
}

#[test]
fn all_refusals_come_at_once_with_their_lines() {
    let file = "services:\n  a:\n    build: .\n    network_mode: host\n    volumes:\n      \
        - /var/run/docker.sock:/var/run/docker.sock\n      - ./data:/data\n      - ./gone.conf:/etc/a.conf\n      \
        - shared:/shared\n      - ./acme.json:/acme.json\n    ports: [80]\n    devices: [/dev/dri]\n    imgae: x\n  \
        b:\n    image: ${TAG:?choose one}\n    volumes: [shared:/shared]\n    deploy: {replicas: 2}\n    \
        x-blixard: {memory: 5}\n    pid: host\nvolumes: {shared: }\ninclude: [other.yaml]\n";
    let expected = [
        (3, "`build` is not supported"),
        (4, "`network_mode`"),
        (6, "system of a host"),
        (7, "blixard vm cp"),
        (8, "does not exist"),
        (10, "empty file"),
        (11, "chooses no port"),
        (12, "device of the host"),
        (13, "no key `imgae`"),
        (15, "`TAG` needs a value: `choose one`"),
        (16, "`a` mounts this volume already"),
        (17, "exactly one VM"),
        (18, "`5` is not a size"),
        (19, "`pid`"),
        (21, "`include`"),
    ];
    let files = [
        ("compose.yaml", file),
        ("data/PG_VERSION", "17"),
        ("acme.json", ""),
    ];
    check_lines(&refusals(&files), &expected);
}

#[test]
fn a_name_that_only_docker_resolves_is_refused_where_it_is_a_host() {
    let file = |variable: &str| {
        format!(
            "services:\n  my_db: {{image: a, container_name: shop}}\n  web:\n    image: a\n    environment:\n      - {variable}\n"
        )
    };
    for used in [
        "DB_HOST=my_db",
        "URL=postgres://u:p@shop/x",
        "BROKERS=a:1,shop:9092",
    ] {
        check_lines(
            &refusals(&[("compose.yaml", &file(used))]),
            &[(6, "write my-db")],
        );
    }
    for harmless in [
        "DB_NAME=shop",
        "URL=postgres://shop:1234@my-db/shop",
        "HOST=shop.example",
    ] {
        let notes = stack(&[("compose.yaml", &file(harmless))]).notes;
        check_lines(
            &notes,
            &[(2, "`container_name` is ignored"), (2, "is my-db")],
        );
    }
}

#[test]
fn no_message_shows_the_value_of_a_variable() {
    let keys = "user restart platform working_dir stop_signal stop_grace_period hostname mem_limit cpus init network_mode \
        env_file extends";
    let lists = "ports volumes tmpfs extra_hosts devices secrets networks depends_on links";
    let mut lines = Vec::from_iter(keys.split(' ').map(|key| format!("{key}: $SECRET")));
    lines.extend(lists.split(' ').map(|key| format!("{key}: [$SECRET]")));
    lines.push("volumes: ['./$SECRET.conf:/a']".to_owned());
    lines.push("x-blixard: {memory: $SECRET}".to_owned());
    for line in lines {
        let messages = refusals(&[
            ("compose.yaml", &app(&line)),
            (".env", "SECRET='hunter2 !'"),
        ]);
        assert!(!messages.concat().contains("hunter2"), "{messages:?}");
    }

    for dotenv in [
        "A=\"hunter2",
        "hunter2!",
        "A=${hunter2",
        "A=${hunter2?hunter2}",
    ] {
        let messages = refusals(&[("compose.yaml", &app("")), (".env", &format!("\n{dotenv}"))]);
        assert!(
            messages[0].starts_with(".env:2: ") && !messages[0].contains("hunter2"),
            "{messages:?}"
        );
    }
    let notes = stack(&[
        ("compose.yaml", &app("command: $A")),
        (".env", "A=a$hunter2"),
    ])
    .notes;
    assert!(
        notes.len() == 2 && !notes.concat().contains("hunter2"),
        "{notes:?}"
    );
}

#[test]
fn small_files_that_expand_without_end_are_refused() {
    let mut anchors = "x-0: &a0 [a, a]\n".to_owned();
    let mut doubling = "A=aaaaaaaa\n".to_owned();
    for level in 1..28 {
        anchors += &format!("x-{level}: &a{level} [*a{0}, *a{0}]\n", level - 1);
        doubling += "A=$A$A\n";
    }
    let nested = format!("x-a: {}{}", "[".repeat(40), "]".repeat(40));
    let defaults = app(&format!("user: {}{}", "${A:-".repeat(20), "}".repeat(20)));
    for (file, dotenv, reason) in [
        (anchors, "", "larger than 32 MiB"),
        (app(""), &doubling, "longer than 128 KiB"),
        (nested, "", "nested more than 32 deep"),
        (defaults, "", "nested more than 16 deep"),
        (app("extends: app"), "", "cycle"),
        ("x-a: &a [*a]".to_owned(), "", "alias"),
        ("#".repeat(2 << 20), "", "larger than 1 MiB"),
    ] {
        let messages = refusals(&[("compose.yaml", &file), (".env", dotenv)]);
        assert!(messages[0].contains(reason), "{reason}: {messages:?}");
    }
}

#[test]
fn only_a_key_at_the_top_makes_a_compose_file() {
    assert!(has_services("x-a: [1, {b: 2}]\nname: a\nservices: {}\n"));
    assert!(!has_services(
        "project: services\nvms: [{labels: {services: a}}]\n"
    ));
}
