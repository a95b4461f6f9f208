//! Places of the dashboard where a new user could go wrong without noticing, in a real browser.

use crate::dashboard::go;
use crate::named_cluster::NamedCluster;
use crate::program::dashboard::{Browser, Dashboard};

fn open_form(browser: &Browser, name: &str) {
    go(browser, "vms");
    browser.press("header .primary");
    browser.type_into("[name=name]", name);
    browser.sees("dialog code", "--memory 1G");
    browser.fill_quantity("Disk", "16 MiB");
}

#[test]
fn the_dashboard_has_no_traps() {
    let cluster = NamedCluster::founded();
    let dashboard = Dashboard::start(&mut cluster.env.command(&["ui", "--no-open"]));
    let browser = Browser::open(&dashboard.link);

    a_new_vm_is_not_pinned(&browser, &cluster);
    a_pin_says_what_it_costs(&browser);
    a_vm_that_fits_nowhere_is_no_success(&browser);
    the_console_takes_the_keyboard_and_outlasts_its_tab(&browser);

    browser.click("Disks");
    browser.sees("main", "image debian");
    browser.sees("main", "16 MiB");
    assert_eq!(browser.errors(), [""; 0]);
}

fn a_new_vm_is_not_pinned(browser: &Browser, cluster: &NamedCluster) {
    open_form(browser, "web");
    browser.fill_quantity("Memory", "256 MiB");
    browser.sees("dialog code", "--memory 256M");
    browser.submit();
    let vm = cluster.run("vm show web -o json").json();
    assert_eq!(vm["memory_mib"], 256);
    assert!(!cluster.ok("export").contains("placement"));
}

fn a_pin_says_what_it_costs(browser: &Browser) {
    open_form(browser, "db");
    browser.click("Placement");
    browser.type_into("[name=host]", "rack");
    browser.sees("dialog .banner.warn", "pinned VM stays on rack");
    browser.select("preset", "ha");
    browser.sees("dialog code", "--ha");
    browser.click("Create");
    browser.sees("dialog [role=alert]", "HA cannot restart it elsewhere");
    browser.cancel();
}

fn a_vm_that_fits_nowhere_is_no_success(browser: &Browser) {
    open_form(browser, "huge");
    browser.fill_quantity("Memory", "4000 GiB");
    browser.sees("dialog .banner.warn", "o host has room for it");
    browser.submit();
    browser.sees("#notices .warn", "No host can take VM huge");
    assert!(!browser.text("#notices").contains("VM huge is created"));
}

fn the_console_takes_the_keyboard_and_outlasts_its_tab(browser: &Browser) {
    let open_console = || {
        browser.press(".tabs a[href$=console]");
        browser.type_into(".terminal textarea:focus", "");
    };
    browser.press(".tree a[href='#/vms/web']");
    browser.sees("h1", "web");
    open_console();
    browser.type_into(":focus", "typed at once");
    browser.sees(".terminal", "typed at once");

    // A new connection would have a new terminal.
    let terminal = "document.querySelector('.terminal')";
    browser
        .evaluate(&format!("{terminal}.isFirst = true"))
        .unwrap();
    browser.click("Snapshots");
    browser.lacks(".terminal");
    open_console();
    assert_eq!(
        browser
            .evaluate(&format!("{terminal}.isFirst === true"))
            .unwrap(),
        true
    );
    browser.type_into(":focus", " and later");
    browser.sees(".terminal", "typed at once and later");
}
