//! The ways in which the dashboard helps a user along: its manual, its search, and the names of hosts in its texts.

use serde_json::json;

use crate::dashboard::go;
use crate::named_cluster::NamedCluster;
use crate::program::dashboard::{Browser, Dashboard, ENTER};

/// Requests each page and picture that the manual links to. Returns the links that fail, or whose anchor is missing.
const DEAD_LINKS: &str = r##"(async () => {
    const bodies = new Map();
    const dead = [];
    const waiting = new Set([location.href]);
    for (const link of waiting) {
        const [address, anchor] = link.split("#");
        if (!bodies.has(address)) {
            const response = await fetch(address);
            bodies.set(address, response.ok ? await response.text() : null);
            const links = address.endsWith(".md") ? bodies.get(address)?.matchAll(/<(?:a href|img src)="([^"]*)"/g) : [];
            for (const [, target] of links ?? []) {
                if (!target.startsWith("https://")) waiting.add(new URL(target, address).href);
            }
        }
        const body = bodies.get(address);
        if (body === null || (anchor && !body.includes(` id="${anchor}"`))) dead.push(link);
    }
    return { dead, is_complete: bodies.size > 40 };
})()"##;

fn search(browser: &Browser, text: &str, first_result: &str) {
    browser.type_into("h1", "/");
    browser.type_into("dialog input", text);
    browser.sees("dialog li:first-child", first_result);
    browser.type_into("dialog input", &ENTER.to_string());
}

#[test]
fn the_search_finds_actions_and_each_page_leads_into_the_manual() {
    let cluster = NamedCluster::founded();
    cluster.create("web");
    let dashboard = Dashboard::start(&mut cluster.env.command(&["ui", "--no-open"]));
    let browser = Browser::open(&dashboard.link);
    browser.sees(".picture", "web");

    for (text, result, command) in [
        ("migrate", "Migrate web", "vm migrate web"),
        (
            "snapshot web",
            "Take snapshot of web",
            "vm snapshot create web",
        ),
        ("drain rack", "Drain rack", "host drain rack"),
        ("add pol", "Add policy", "policy add"),
    ] {
        search(&browser, text, result);
        browser.sees("dialog code", command);
        browser.cancel();
    }
    search(&browser, "web", "running");
    browser.sees("h1", "web");

    // A part of a name opens the VM, and a button that acts at once asks first.
    cluster.create("shop-staging --no-start");
    browser.sees(".tree", "shop-staging");
    search(&browser, "sta", "shop-staging");
    browser.sees("h1", "shop-staging");
    browser.sees("main [aria-label='Start shop-staging']", "Start");
    search(&browser, "start shop", "Start shop-staging");
    browser.sees("dialog code", "vm start shop-staging");
    browser.cancel();

    go(&browser, "trash");
    let follow_link = "location.href = document.querySelector('.head .manual-link').href";
    browser.evaluate(follow_link).unwrap();
    browser.sees("article", "blixard trash restore");
    assert_eq!(
        browser.evaluate(DEAD_LINKS).unwrap(),
        json!({ "dead": [], "is_complete": true })
    );
    assert_eq!(browser.errors(), [""; 0]);
}

#[test]
fn hosts_have_names_in_errors_and_events_and_the_text_of_users_stays() {
    const TEXT: &str = "runs `app` on node 1";
    let cluster = NamedCluster::founded();
    cluster.create("web");
    let words = ["vm", "set", "web", "--description", TEXT];
    cluster.env.run(&words).succeeds();
    let dashboard = Dashboard::start(&mut cluster.env.command(&["ui", "--no-open"]));
    let browser = Browser::open(&dashboard.link);

    go(&browser, "events");
    browser.sees("tbody", "VM web runs on rack");
    browser.assert_plain_words();

    browser.press(".tree a[href='#/nodes/1']");
    browser.click("More");
    browser.press("[aria-label='Remove rack']");
    browser.click("Remove");
    browser.sees("dialog [role=alert]", "rack");
    browser.assert_plain_words();
    browser.cancel();

    browser.press(".tree a[href='#/vms/web']");
    browser.sees("main dl", TEXT);
    assert_eq!(browser.errors(), [""; 0]);
}
