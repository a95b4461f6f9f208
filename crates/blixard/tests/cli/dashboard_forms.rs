//! The forms of the dashboard, in a real browser: their first state, their units, their pickers and their presets.

use serde_json::{Value, json};

use crate::dashboard::{go, go_to_tab, run_shown_command};
use crate::named_cluster::NamedCluster;
use crate::program::dashboard::{Browser, Dashboard};

/// Address of a page, and the text of a button on it that opens a form.
const FORMS: [(&str, &str); 17] = [
    ("vms", "Create VM"),
    ("vms/web", "Edit"),
    ("vms/web", "Migrate"),
    ("vms/web/snapshots", "Take snapshot"),
    ("vms/web/disks", "Add volume"),
    ("hosts", "Add host"),
    ("nodes/1", "Drain"),
    ("pools", "Add pool"),
    ("devices", "Name a device"),
    ("images", "Add image"),
    ("volumes", "Create volume"),
    ("backups", "Add target"),
    ("policies", "Add policy"),
    ("lans", "Add LAN"),
    ("users", "Create project"),
    ("users", "Add user"),
    ("settings", "Create token"),
];

fn open(cluster: &NamedCluster) -> (Dashboard, Browser) {
    let words = ["ui", "--no-open", "--addr", &cluster.nodes[0].address];
    let dashboard = Dashboard::start(&mut cluster.env.command(&words));
    let browser = Browser::open(&dashboard.link);
    (dashboard, browser)
}

fn open_create_form(browser: &Browser, name: &str) {
    go(browser, "vms");
    browser.press("header .primary");
    browser.fill("name", name);
    browser.fill_quantity("Memory", "64 MiB");
    browser.fill_quantity("Disk", "16 MiB");
}

fn definition_of(cluster: &NamedCluster, name: &str) -> Value {
    let file = cluster.ok(&format!("export {name}"));
    serde_saphyr::from_str::<Value>(&file).unwrap()["vms"][0].take()
}

#[test]
fn no_form_opens_with_an_error_and_each_shows_its_command() {
    let cluster = NamedCluster::founded();
    cluster.create("web");
    let (_dashboard, browser) = open(&cluster);

    for (page, button) in FORMS {
        browser
            .evaluate(&format!("location.hash = '#/{page}'"))
            .unwrap();
        browser.sees(&format!("main[data-page='#/{page}']"), button);
        browser.click(button);
        browser.sees("dialog footer .command", "blixard ");
        browser.lacks("dialog form[aria-busy=true]");
        assert_eq!(browser.text("dialog .bad"), "", "{button}");
        browser.assert_plain_words();
        browser.cancel();
    }

    go(&browser, "hosts");
    browser.click("Add host");
    browser.fill("destination", "ada@attic");
    browser.fill("port", "2222");
    browser.sees("dialog code", "blixard host add ada@attic --port 2222");
    assert_eq!(browser.errors(), [""; 0]);
}

#[test]
fn a_number_means_the_same_in_a_vm_a_volume_and_a_quota() {
    let cluster = NamedCluster::founded();
    let (_dashboard, browser) = open(&cluster);

    for (section, button, label, flag) in [
        ("vms", "Create VM", "Memory", "--memory"),
        ("vms", "Create VM", "Disk", "--disk"),
        ("volumes", "Create volume", "Size", "--size"),
        ("users", "Create project", "Memory", "--memory"),
        ("users", "Create project", "Disks and volumes", "--disk"),
    ] {
        go(&browser, section);
        browser.click(button);
        browser.fill_labelled(label, "2048");
        let unit = format!("dialog [aria-label='Unit of {label}'] :checked");
        browser.sees(&unit, "GiB");
        browser.sees("dialog code", &format!("{flag} 2048G"));
        browser.fill_quantity(label, "2048 MiB");
        browser.sees("dialog code", &format!("{flag} 2048M"));
        browser.cancel();
    }
    assert_eq!(browser.errors(), [""; 0]);
}

#[test]
fn presets_and_pickers_make_what_the_shown_command_makes() {
    let cluster = NamedCluster::founded().grown();
    let [pool, backups] = ["fast", "backups"].map(|name| cluster.env.path(name));
    cluster.ok(&format!("pool add fast {} --host rack", pool.display()));
    cluster.ok("device add zigbee --usb ffff:fffe --host rack");
    let (_dashboard, browser) = open(&cluster);
    presets_warn_where_they_cannot_hold(&browser);

    std::fs::create_dir(&backups).unwrap();
    cluster.ok(&format!(
        "backup target add nas {} --no-encryption",
        backups.display()
    ));
    let fill_in = |name: &str| {
        open_create_form(&browser, name);
        browser.select("preset", "both");
        browser.click("Protection in detail");
        browser.sees("dialog code", "--ha --backup nas --every");
        browser.choose("[aria-label='Backup schedule']", "every Sunday");
        browser.choose("[aria-label='Backup schedule: time zone']", "Europe/Berlin");
        browser.choose("[aria-label='Backup retention']", "keep other numbers");
        browser.fill_labelled("Backup retention: yearly", "2");
        browser.choose("[aria-label=Snapshots]", "at an interval");
        browser.fill_quantity("Maximum data loss", "90 seconds");
        browser.type_into("dialog [aria-label=RPO]", " ");
        browser.lacks("dialog .banner");
    };
    fill_in("clicked");
    browser.submit();
    fill_in("typed");
    run_shown_command(&cluster.env, &browser);

    let [clicked, typed] = ["clicked", "typed"].map(|name| definition_of(&cluster, name));
    let backup =
        json!({ "target": "nas", "every": "sun@02:00 Europe/Berlin", "keep": "7d,4w,6mo,2y" });
    assert_eq!(clicked["backup"], backup);
    assert_eq!(clicked["snapshots"], "6h:24");
    for key in [
        "ha",
        "backup",
        "snapshots",
        "max_loss",
        "ignore_policies",
        "memory",
    ] {
        assert!(!clicked[key].is_null(), "{key} in {clicked}");
        assert_eq!(clicked[key], typed[key], "{key}");
    }

    // The form of a change reads these values back, and changes nothing else.
    browser.press(".tree a[href='#/vms/clicked']");
    browser.press("[aria-label='Edit clicked']");
    browser.fill("vcpus", "2");
    browser.sees("dialog code", "vm set clicked --vcpus 2 --addr");
    browser.click("Protection in detail");
    browser.sees(
        "dialog [aria-label='Backup schedule'] :checked",
        "every Sunday",
    );
    browser.select("preset", "none");
    browser.sees("dialog .losses", "HA ends for clicked");
    browser.select("preset", "both");
    browser.sees("dialog code", "vm set clicked --vcpus 2 --addr");
    browser.select("preset", "lossless");
    browser.sees("dialog", "RPO 30s → 0s");
    browser.click("Save");
    browser.sees("dialog", "The VM is changed");
    browser.cancel();
    let lossless = definition_of(&cluster, "clicked");
    assert_eq!(lossless["rpo"], "0s");
    assert!(lossless["max_loss"].is_null(), "{lossless}");
    assert_eq!(lossless["backup"], backup);
    browser.press("[aria-label='Edit clicked']");
    browser.sees("dialog label:has([name=preset]:checked)", "Loses no commit");
    browser.select("preset", "both");
    browser.sees("dialog", "RPO 0s → 30s");
    browser.cancel();

    go_to_tab(&browser, "backups", "policies");
    browser.click("Add policy");
    browser.fill("name", "all");
    browser.select("preset", "backup");
    browser.submit();
    browser.sees("tbody", "backups to nas every day at 02:00");
    forms_say_which_protections_end(&browser, &cluster);
    assert_eq!(browser.errors(), [""; 0]);
}

fn forms_say_which_protections_end(browser: &Browser, cluster: &NamedCluster) {
    browser.press("[aria-label='Change all']");
    browser.choose("[aria-label='Backup retention']", "keep all");
    browser.sees("dialog .losses", "also applies to the existing backups");

    // The user is faster than the check of the form.
    let choose_and_submit = "(() => { document.querySelector('dialog [name=preset][value=ha]').click(); \
        document.querySelector('dialog form').requestSubmit() })()";
    browser.evaluate(choose_and_submit).unwrap();
    browser.sees("dialog", "Nothing is changed yet");
    browser.sees("dialog .losses", "Scheduled backups end for risky");
    browser.cancel();
    assert!(cluster.ok("policy list").contains("backup nas"));

    go(browser, "settings");
    browser.press("[aria-label='Change the number of voters']");
    browser.choose("[name=voters]", "1");
    browser.sees("dialog .losses", "no longer survives");
    browser.cancel();

    browser.press(".tree a[href='#/nodes/2']");
    browser.sees("h1", "attic");
    browser.click("More");
    browser.press("[aria-label='Remove attic']");
    browser.sees("dialog .losses", "no longer survives");
    browser.cancel();
}

#[test]
fn a_project_keeps_its_pools_and_gets_no_volume_of_another() {
    let cluster = NamedCluster::founded();
    let pool = cluster.env.path("fast");
    cluster.ok(&format!("pool add fast {} --host rack", pool.display()));
    cluster.ok("project create shop --pool fast");
    cluster.ok("volume create spare --size 8M");
    let (_dashboard, browser) = open(&cluster);

    go(&browser, "projects");
    browser.press("[aria-label='Change shop']");
    browser.fill("vms", "5");
    browser.submit();
    let project = cluster.run("project show shop -o json").json();
    assert_eq!(project["definition"]["vms"], 5);
    assert_eq!(project["definition"]["pools"], json!(["fast"]));

    open_create_form(&browser, "till");
    browser.choose("[name=project]", "default");
    browser.click("Add a volume");
    browser.choose("[aria-label='Volume 1']", "spare");
    browser.choose("[name=project]", "shop");
    browser.sees("dialog [role=alert]", "spare belongs to another project");
    browser.click("Add a volume");
    browser.fill_labelled("Name of volume 2", "data");
    browser.lacks("dialog [aria-label='Volume 2']");
    assert_eq!(browser.errors(), [""; 0]);
}

fn presets_warn_where_they_cannot_hold(browser: &Browser) {
    open_create_form(browser, "risky");
    browser.select("preset", "backup");
    browser.sees("dialog .banner.warn", "no backup target yet");
    browser.click("Create");
    browser.sees("dialog [role=alert]", "no backup target yet");

    browser.select("preset", "ha");
    browser.lacks("dialog .banner");
    let replicas = "document.querySelector('[name=replicas]').placeholder";
    assert_eq!(browser.evaluate(replicas).unwrap(), "1");
    browser.click("Hardware");
    browser.click("Add a device");
    browser.sees("dialog .banner.warn", "Only rack has the device zigbee");
    browser.press("[aria-label^='Remove row 1 of Devices']");
    browser.choose("[name=pool]", "fast (only on rack)");
    browser.sees("dialog .banner.warn", "Only rack has the pool fast");
    browser.submit();
    browser.sees("#notices .warn", "it is not protected yet");
    browser.lacks("#notices .good");
}

#[test]
fn the_form_uploads_an_iso_and_a_refused_vm_leaves_no_volume() {
    let cluster = NamedCluster::founded();
    // A hybrid ISO has a boot sector too.
    let mut iso = vec![0; 1 << 20];
    iso[..2].copy_from_slice(&[0xeb, 0x63]);
    iso[510..512].copy_from_slice(&[0x55, 0xaa]);
    iso[32769..32774].copy_from_slice(b"CD001");
    let file = cluster.env.write("Installer (!).iso", iso);
    let (_dashboard, browser) = open(&cluster);

    open_create_form(&browser, "desktop");
    browser.select("source", "iso");
    browser.choose("[name=iso]", "Upload a file");
    browser.type_into("[name=file]", &file);
    browser.sees("dialog code", "vm create desktop --cdrom installer");
    browser.click("Add a volume");
    browser.fill_labelled("Name of volume 1", "data");
    browser.fill_quantity("Size of volume 1", "8 MiB");
    browser.click("Hardware");
    browser.click("Add a drive");
    browser.sees("dialog code", "--cd debian");

    // The node can check this only once it has the image.
    browser.fill("vcpus", "9999");
    browser.click("Create");
    browser.sees("dialog [role=alert]", "keeps the image installer");
    assert!(cluster.ok("image list -o name").contains("installer"));
    assert_eq!(cluster.ok("volume list -o name"), "");

    browser.fill("vcpus", "1");
    browser.submit();
    let definition = definition_of(&cluster, "desktop");
    assert_eq!(definition["image"], "installer");
    assert_eq!(definition["cdrom"], true);
    assert_eq!(definition["volumes"], json!(["data"]));
    let drives = json!([{ "image": "installer" }, { "image": "debian" }]);
    assert_eq!(definition["hardware"]["cds"], drives);
    assert_eq!(browser.errors(), [""; 0]);
}

#[test]
fn the_form_sets_the_limit_of_a_target_with_its_hours() {
    let cluster = NamedCluster::founded();
    let folder = cluster.env.path("backups");
    std::fs::create_dir(&folder).unwrap();
    cluster.ok(&format!(
        "backup target add nas {} --no-encryption",
        folder.display()
    ));
    let (_dashboard, browser) = open(&cluster);

    go(&browser, "backups");
    browser.click("Set limit");
    browser.fill_quantity("Rate", "2 MiB/s");
    browser.choose("[aria-label=Hours]", "between");
    browser.choose("[aria-label='Hours: time zone']", "Europe/Berlin");
    browser.submit();
    browser.sees("main", "08:00-23:00 Europe/Berlin");
    let shown = cluster.ok("backup target show nas");
    assert!(
        shown.contains("2 MiB/s, 08:00-23:00 Europe/Berlin"),
        "{shown}"
    );
}
