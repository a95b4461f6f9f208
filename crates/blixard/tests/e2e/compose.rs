//! A Compose project with real guests: the order of its services, its files, an update, and the way back.

use serde_json::json;

use crate::container_settings::Bench;
use crate::program::Exit;

/// `db` spoils its data and fails if `BROKEN` names its version. `job` ends at once.
const FILE: &str = r#"
name: shop
x-blixard: {memory: 256M, volume_size: 64M}
services:
  db:
    image: ${REGISTRY}/app-${VERSION}
    entrypoint: [/.blixard/bin/sh, -c]
    command: ['[ "$$BROKEN" != $$(cat /version) ] || { echo spoilt >/data/rows; sync; exit 3; }; trap exit TERM; while :; do sleep 0.2; done']
    environment: [BROKEN]
    user: "70"
    volumes: [./settings:/etc/settings:ro]
    secrets: [token]
  job:
    image: ${REGISTRY}/app-1
    entrypoint: [/.blixard/bin/sh, -c, "true"]
    depends_on: {db: {condition: service_healthy}}
  web:
    image: ${REGISTRY}/app-1
    entrypoint: [/.blixard/bin/sh, -c, "trap exit TERM; while :; do sleep 0.2; done"]
    depends_on: {job: {condition: service_completed_successfully}}
secrets:
  token: {environment: TOKEN}
"#;
const SHOW: &str = "cat /version /data/rows /etc/settings/app.conf /run/secrets/token";

#[test]
fn a_project_starts_in_order_and_a_failed_update_names_the_way_back() {
    let bench = Bench::with_volumes(1, &json!({ "/data": {} }));
    let env = &bench.cluster.env;
    std::fs::create_dir(env.path("settings")).unwrap();
    env.write("settings/app.conf", "first\n");
    env.write("compose.yaml", FILE);
    let apply = |variables: &str| {
        env.write(
            ".env",
            format!("REGISTRY={}\nTOKEN=abc\n{variables}", bench.registry),
        );
        bench.run("apply -f compose.yaml")
    };
    let vm = |name| bench.cluster.vm(1, name).unwrap();

    let created = apply("VERSION=1");
    let log = bench.run("vm logs db").stdout.clone();
    assert!(created.is_success(), "{created:?}\n{log}");
    assert_eq!(vm("db")["options"]["health"], "healthy");
    assert_eq!(vm("job")["phase"], "stopped");
    bench.exec("echo row >/data/rows; chmod 666 /data/rows; sync");
    assert_eq!(bench.exec(SHOW), "one\nrow\nfirst\nabc");
    assert!(
        apply("VERSION=1")
            .succeeds()
            .stdout
            .ends_with("VMs: 3 unchanged\n")
    );

    let failed = apply("VERSION=2\nBROKEN=two")
        .ends_with(Exit::WaitFailed)
        .stderr;
    assert!(failed.contains("exited with code 3"), "{failed}");
    let way_back = failed.split('`').find(|text| text.contains("restore"));
    for command in way_back.expect(&failed).split(" && ") {
        bench.run(&command["blixard ".len()..]).succeeds();
    }
    assert!(vm("db")["image"].as_str().unwrap().starts_with("app-1"));

    // The restore leaves the settings, so the old file has to be applied again.
    env.write("settings/app.conf", "second\n");
    apply("VERSION=1").succeeds();
    bench.has_health("healthy");
    assert_eq!(bench.exec(SHOW), "one\nrow\nsecond\nabc");

    let updated = apply("VERSION=2").succeeds().stdout.clone();
    assert!(
        updated.ends_with("VMs: 1 changed, 2 unchanged\n"),
        "{updated}"
    );
    assert_eq!(vm("db")["options"]["health"], "healthy");
    assert_eq!(bench.exec(SHOW), "two\nrow\nsecond\nabc");
    assert_eq!(vm("web")["observed_run"], 1);
}
