//! Containers in the dashboard: the pull of an image, the settings of a VM, and its update.

use std::sync::{Arc, Mutex};

use serde_json::json;

use crate::dashboard::go;
use crate::node_pulls::{answer, host_of, registry, start_node};
use crate::program::dashboard::{Browser, Dashboard};
use crate::program::registry::layer_of;
use crate::proxy::Program;
use crate::test_node::TestEnv;
use crate::web_server::WebServer;

const SECTION: &str = "dialog [data-section=Container]";
const MARKUP: &str = "<img src=x onerror=alert(1)>";

/// Imports an image that a node takes for a container. The fake driver boots nothing.
pub(crate) fn import_container(env: &TestEnv, name: &str) {
    // The header of a bzImage, whose version and flags then say that it has 64 bits.
    let mut kernel = vec![0xff; 4096];
    kernel[510..518].copy_from_slice(b"\x55\xaa\0\0HdrS");
    let kernel = env.write("kernel", kernel);
    let root = env.disk("root.raw", 2);
    let cmdline = blixard_images::container::cmdline(name, &[]);
    let files = ["--kernel", &kernel, "--root", &root, "--cmdline", &cmdline];
    env.run(&[&["image", "import", "--name", name][..], &files].concat())
        .succeeds();
}

#[test]
fn a_user_pulls_an_image_and_configures_and_updates_a_container() {
    let env = TestEnv::new();
    let (registry, _) = registry(&env);
    let server = WebServer::start(&env, move |request, _| answer(&registry, request));
    let _node = start_node(&env, &server, 4, &[]);
    import_container(&env, "pg-1");
    import_container(&env, "pg-2");
    env.run(&["volume", "create", "data", "--size", "4M"])
        .succeeds();
    let program = Program::start(&env);
    let definition = || program.ask("GET /v1/definitions/db", None).1["definition"].take();
    let dashboard = Dashboard::start(&mut env.command(&["ui", "--no-open"]));
    let browser = Browser::open(&dashboard.link);

    browser.press("a[href='#/images']");
    browser.sees("tbody", "container");
    browser.press("header .primary");
    browser.click("A container in a registry…");
    browser.fill("reference", &format!("{}/disk:latest", host_of(&server)));
    browser.submit();
    browser.sees("#notices", "Image disk is added");

    browser.press("[aria-label='Create VM from disk']");
    browser.fill("name", "db");
    browser.select("source", "container");
    browser.fill("container", "pg-1");
    browser.press(&format!("{SECTION} summary"));
    browser.fill("env", "PASSWORD=hunter=2 \n\"KEY=a\\nb\"");
    browser.fill("entrypoint", "[]");
    browser.fill("command", &format!("echo\n{MARKUP}"));
    browser.click("Add a volume");
    browser.choose("[aria-label='Volume 1']", "data");
    browser.fill_labelled("Path of volume 1", "/my data");
    browser.click("Add a volume");
    browser.fill_labelled("Name of volume 2", "logs");
    browser.fill_quantity("Size of volume 2", "8 MiB");
    browser.fill_labelled("Path of volume 2", "/logs");
    browser.submit();
    let mut settings = json!({
        "env": { "PASSWORD": "hunter=2 ", "KEY": "a\nb" },
        "entrypoint": [],
        "command": ["echo", MARKUP],
        "mounts": { "data": "/my data", "logs": "/logs" },
    });
    assert_eq!(definition()["container"], settings);

    browser.click("Details");
    browser.sees("main", MARKUP);
    browser.sees("main", "Stop the VM to give it another image");
    let page = browser.text("main");
    assert!(
        page.contains("PASSWORD") && !page.contains("hunter"),
        "{page}"
    );

    // The other variables go through the field too.
    browser.press("[aria-label='Change container']");
    browser.type_into("dialog [name=env]", "\nMODE=fast");
    browser.fill("user", "70:70");
    browser.fill("share", "/media=nas:/export/media,ro");
    browser.fill("tmpfs", "/run/app");
    browser.fill("sysctl", "net.ipv4.ip_forward=1");
    browser.fill("health-cmd", "pg_isready\n--quiet");
    browser.fill("health-retries", "5");
    browser.click("Save");
    browser.sees("dialog", "at the next start");
    browser.sees("dialog", "The VM is changed");
    browser.cancel();
    settings["env"]["MODE"] = json!("fast");
    settings["user"] = json!("70:70");
    settings["shares"] = json!({ "/media": { "source": "nas:/export/media", "options": "ro" } });
    settings["tmpfs"] = json!(["/run/app"]);
    settings["sysctls"] = json!({ "net.ipv4.ip_forward": "1" });
    settings["health_check"] = json!({ "command": ["pg_isready", "--quiet"], "retries": 5 });

    env.run(&["vm", "stop", "db"]).succeeds();
    browser.click("Update image");
    browser.sees("dialog", "fresh root disk");
    assert_eq!(definition()["image"], "pg-1");
    browser.submit();
    browser.sees("main dl", "pg-2");
    assert_eq!(definition()["container"], settings);
    assert_eq!(browser.errors(), [""; 0]);
}

/// The registry has a containerDisk, because the conversion of layers needs Debian's packages.
#[test]
fn one_form_pulls_a_reference_and_creates_its_vm_with_a_volume_and_a_port() {
    let env = TestEnv::new();
    let (first_content, _) = registry(&env);
    let served = Arc::new(Mutex::new(first_content));
    let server = WebServer::start(&env, {
        let served = served.clone();
        move |request, _| answer(&served.lock().unwrap(), request)
    });
    let _node = start_node(&env, &server, 5, &[]);
    let dashboard = Dashboard::start(&mut env.command(&["ui", "--no-open"]));
    let browser = Browser::open(&dashboard.link);
    let reference = format!("{}/disk", host_of(&server));
    let open_form = |name: &str| {
        go(&browser, "vms");
        browser.press("header .primary");
        browser.select("source", "container");
        browser.fill("name", name);
        browser.fill("container", &reference);
        browser.sees("dialog code", &format!("create {name} --image {reference}"));
    };
    let view_of = |name| {
        env.run(&["vm", "show", name, "-o", "json"])
            .succeeds()
            .json()
    };

    open_form("app");
    browser.click("Add a volume");
    browser.fill_labelled("Name of volume 1", "data");
    browser.fill_quantity("Size of volume 1", "8 MiB");
    browser.click("Add a port");
    browser.fill_labelled("Host port 1", "18080");
    browser.fill_labelled("Guest port 1", "80");
    browser.sees("dialog code", "blixard volume create data --size 8M &&");
    browser.submit();
    let app = view_of("app");
    assert_eq!(app["image"], "disk");
    assert_eq!(app["options"]["volumes"][0]["size_mib"], 8);
    assert_eq!(
        app["options"]["network"]["publish"],
        json!(["18080:80/tcp"])
    );

    // The same content is used again, and new content of the tag leaves the first image alone.
    open_form("same");
    browser.submit();
    assert_eq!(view_of("same")["image"], "disk");
    env.disk("layer/disk/system.img", 2);
    let layers = [layer_of(&env.path("layer"))];
    served.lock().unwrap().push("disk", &json!(null), &layers);
    open_form("newer");
    browser.submit();
    assert_eq!(view_of("newer")["image"], "disk-2");
    assert_eq!(browser.errors(), [""; 0]);
}
