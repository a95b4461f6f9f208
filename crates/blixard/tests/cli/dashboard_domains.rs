//! Domains in the dashboard: the field of the form, and the link with the state of the certificate.

use crate::dashboard::go;
use crate::domains::{NAME, upload_certificate};
use crate::named_cluster::NamedCluster;
use crate::program::dashboard::{Browser, Dashboard};

#[test]
fn a_user_gives_a_vm_a_domain_and_sees_its_certificate() {
    let cluster = NamedCluster::founded();
    cluster.create("wiki --no-start");
    let dashboard = Dashboard::start(&mut cluster.env.command(&["ui", "--no-open"]));
    let browser = Browser::open(&dashboard.link);
    go(&browser, "vms");
    browser.press("main a[href='#/vms/wiki']");
    let open_form = || {
        browser.press(".tabs a[href$=network]");
        browser.press("[aria-label='Change network']");
    };

    open_form();
    browser.fill("domain", &format!("{NAME}:3000@Rack"));
    browser.click("Save");
    browser.sees("dialog", "The VM is changed");
    browser.cancel();
    assert!(cluster.ok("export").contains(":3000@rack"));
    browser.sees(&format!("main a[href='https://{NAME}/']"), NAME);
    browser.sees("main", "no certificate");

    browser.click("Details");
    upload_certificate(&cluster);
    browser.sees("main", "certificate until");

    open_form();
    browser.type_into("dialog [name=domain]", "");
    let field = browser.evaluate("document.querySelector('dialog [name=domain]').value");
    assert_eq!(field.unwrap(), format!("{NAME}:3000@rack"));
    assert_eq!(browser.errors(), [""; 0]);
}
