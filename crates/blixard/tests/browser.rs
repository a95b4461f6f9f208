//! The dashboard of a node in a real browser, at all sizes and in both themes. Only the deep run includes these tests.
//!
//! They leave their screenshots in `target/tmp`.

#![allow(clippy::unwrap_used)]

#[path = "program/mod.rs"]
#[allow(dead_code, reason = "each test program uses its own part of it")]
mod program;
#[path = "cli/test_node.rs"]
#[allow(
    dead_code,
    unused_imports,
    reason = "each test program uses its own part of it"
)]
mod test_node;

use serde_json::json;

use program::dashboard::Browser;
use test_node::{Node, TestEnv};

/// Pages, each with a text that it shows once it has loaded.
const PAGES: [(&str, &str); 31] = [
    ("nodes", "office"),
    ("hosts", "site=office"),
    ("vms/web/hardware", "Firmware"),
    ("nodes/1", "If this host is lost"),
    ("vms/web/disks", "no CD drives"),
    ("vms/web/snapshots", "No snapshots"),
    ("vms/web/backups", "need a target"),
    ("vms/web/network", "web.internal"),
    ("volumes", "No volumes"),
    ("backups", "need a target"),
    ("lans", "No LANs"),
    ("operations", "In progress"),
    ("trash", "The trash is empty"),
    ("logs", "became the leader"),
    ("vms", "running"),
    ("vms/web", "Latest events"),
    ("vms/web/log", "blixard-guest: ready"),
    ("vms/web/console", "blixard-guest: ready"),
    ("images", "debian"),
    ("transfers", "Set limits"),
    ("network", "direct, "),
    ("documents", "notes"),
    ("documents/notes", "motd"),
    ("events", "vm created"),
    ("audit", "debian"),
    ("users", "Audience for CI jobs"),
    ("projects", "no limit"),
    ("policies", "No policies"),
    ("pools", "data directory"),
    ("devices", "No devices"),
    ("settings", "Voters"),
];
/// Width and height of a phone, a laptop and a 4K screen.
const SCREENS: [(u32, u32); 3] = [(360, 740), (1280, 920), (3840, 2160)];
/// Roles that a screen reader cannot announce without a name.
const NAMED_ROLES: [&str; 9] = [
    "button",
    "link",
    "textbox",
    "searchbox",
    "combobox",
    "checkbox",
    "spinbutton",
    "table",
    "progressbar",
];
/// Lists each text whose contrast is below 4.5, the level AA of WCAG. A canvas mixes the layers of its background.
const FAINT_TEXTS: &str = r#"(() => {
    const canvas = new OffscreenCanvas(1, 1).getContext("2d", { willReadFrequently: true });
    const luminance = (colours) => {
        for (const colour of colours) (canvas.fillStyle = colour), canvas.fillRect(0, 0, 1, 1);
        const linear = (value) => (value <= 0.04045 ? value / 12.92 : ((value + 0.055) / 1.055) ** 2.4);
        const [red, green, blue] = [...canvas.getImageData(0, 0, 1, 1).data].map((value) => linear(value / 255));
        return 0.2126 * red + 0.7152 * green + 0.0722 * blue + 0.05;
    };
    const layers = (element) => (element ? [...layers(element.parentElement), getComputedStyle(element).backgroundColor] : []);
    const hasText = (element) => [...element.childNodes].some((node) => node instanceof Text && node.data.trim());
    const isFaint = (element) => {
        const ratio = luminance(layers(element)) / luminance([...layers(element), getComputedStyle(element).color]);
        return Math.max(ratio, 1 / ratio) < 4.5;
    };
    const all = [...document.querySelectorAll("body *")].filter((element) => element.offsetParent && hasText(element));
    return all.filter(isFaint).map((element) => element.outerHTML);
})()"#;

/// Requests the page of the manual to which the open page links.
const MANUAL_STATUS: &str =
    "fetch(document.querySelector('.head .manual-link').href).then((response) => response.status)";

/// Starts three nodes, of which the first serves the dashboard. The vm `web` runs on the second.
fn cluster(env: &TestEnv) -> [Node; 3] {
    let first = env.node_with("data", &[("BLIXARD_UI_LISTEN", "127.0.0.1:0")]);
    let [second, third] = ["2", "3"].map(|id| env.join(&first, id));
    run(
        env,
        &first,
        &format!("image import --name debian {}", env.disk("d.raw", 0)),
    );
    run(
        env,
        &first,
        "vm create web --image debian --memory 512M --disk 3M --node 2 --label team=shop",
    );
    [first, second, third]
}

#[track_caller]
fn run(env: &TestEnv, node: &Node, line: &str) -> String {
    env.run(
        &line
            .split(' ')
            .chain(["--addr", &node.address])
            .collect::<Vec<_>>(),
    )
    .succeeds()
    .stdout
    .trim()
    .to_owned()
}

fn go(browser: &Browser, page: &str, text: &str) {
    browser
        .evaluate(&format!("location.hash = '#/{page}'"))
        .unwrap();
    let title = page.strip_prefix("vms/").map_or("", |_| "web");
    browser.until(page, || {
        let section = browser.evaluate("document.querySelector('main').dataset.page")?;
        let is_shown = section == format!("#/{page}") && browser.text("h1").contains(title);
        if is_shown {
            Ok(())
        } else {
            Err(section.to_string())
        }
    });
    browser.sees("main", text);
}

fn assert_usable(browser: &Browser, name: &str) {
    let tree = browser
        .0
        .devtools("Accessibility.getFullAXTree", &json!({}))
        .unwrap();
    let has_named_role = |node: &&serde_json::Value| {
        NAMED_ROLES
            .iter()
            .any(|role| node["role"]["value"] == *role)
    };
    let controls: Vec<_> = tree["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .filter(has_named_role)
        .collect();
    assert!(
        controls.len() > 2 && controls.iter().all(|node| node["name"]["value"] != ""),
        "{name}: {controls:#?}"
    );
    assert_readable(browser, name);
}

/// Checks the width and the contrast on all screens and in both themes.
fn assert_readable(browser: &Browser, name: &str) {
    for theme in ["light", "dark"] {
        let features = json!({ "features": [{ "name": "prefers-color-scheme", "value": theme }] });
        browser
            .0
            .devtools("Emulation.setEmulatedMedia", &features)
            .unwrap();
        for (width, height) in SCREENS {
            browser.0.resize(width, height).unwrap();
            let name = format!("{}-{theme}-{width}", name.replace('/', "-"));
            std::fs::write(
                format!("{}/{name}.png", env!("CARGO_TARGET_TMPDIR")),
                browser.0.screenshot(None).unwrap(),
            )
            .unwrap();
            let excess = browser.evaluate(
                "document.documentElement.scrollWidth - document.documentElement.clientWidth",
            );
            assert_eq!(excess.unwrap(), 0, "{name} is wider than the screen");
        }
        assert_eq!(
            browser.evaluate(FAINT_TEXTS).unwrap(),
            json!([]),
            "{name} in the {theme} theme"
        );
    }
}

#[test]
fn each_page_fits_each_screen_with_readable_text_and_named_controls() {
    let env = TestEnv::new();
    let [first, _second, _third] = cluster(&env);
    run(&env, &first, "doc create notes");
    run(
        &env,
        &first,
        &format!("doc set notes motd {}", env.write("motd", "hello")),
    );
    let browser = Browser::open(&run(&env, &first, "ui --node 1"));
    for (page, text) in PAGES {
        go(&browser, page, text);
        assert_usable(&browser, page);
        assert!(!browser.text("body").contains('`'), "{page}");
        assert_eq!(browser.evaluate(MANUAL_STATUS).unwrap(), 200, "{page}");
    }
    go(&browser, "vms", "running");
    browser.press("header .primary");
    browser.sees("dialog", "blixard vm create");
    browser.click("Add a volume");
    browser.click("Add a port");
    browser.select("preset", "both");
    browser.click("Protection in detail");
    assert_usable(&browser, "form");

    browser
        .evaluate("location.href = '/manual/dashboard.md'")
        .unwrap();
    browser.sees("article h1", "Web dashboard");
    assert_readable(&browser, "manual");
    assert_eq!(browser.errors(), [""; 0]);
}

#[test]
fn pages_follow_what_others_do_until_the_majority_is_lost() {
    let env = TestEnv::new();
    let friend = TestEnv::new();
    let [first, second, third] = cluster(&env);
    let key = friend
        .run(&["client", "id", "-o", "name"])
        .succeeds()
        .stdout
        .trim()
        .to_owned();
    run(&env, &first, &format!("cluster grant {key} --role viewer"));
    let browser = Browser::open(&run(&friend, &first, "ui --node 1"));
    go(&browser, "vms/web/console", "needs the role operator");
    browser.sees(".user", "viewer");
    browser.sees("header [aria-disabled=true]", "StopEditMigrate");

    run(
        &env,
        &first,
        &format!("cluster grant {key} --role operator"),
    );
    go(&browser, "transfers", "Set limits");
    for rate in [2, 3, 4] {
        run(
            &env,
            &second,
            &format!("transfer limit --node 3 --up {rate}00KiB/s"),
        );
        browser.sees("table[aria-label=limits]", &format!("{rate}00 KiB/s"));
    }
    go(&browser, "documents", "config");
    for name in ["one", "two", "three"] {
        run(&env, &first, &format!("doc create {name}"));
        browser.sees("tbody", name);
    }
    go(&browser, "vms/web/console", "blixard-guest: ready");
    browser.type_into(".terminal textarea", "through two nodes");
    browser.sees(".terminal", "through two nodes");

    go(&browser, "nodes", "All 3 hosts are up");
    drop(third);
    browser.sees(".banner.warn", "2 of 3 hosts are up");
    drop(second);
    browser.until("the lost majority", || {
        if browser.text(".banner.bad").is_empty() {
            Err(String::new())
        } else {
            Ok(())
        }
    });
    browser.sees(".tiles", "unknown");
    go(&browser, "vms/web", "Last report");
    browser.sees("h1 .badge.warn", "unknown");
    browser.press(".leave");
    browser.until("the end of the session", || {
        match browser.evaluate("document.body.innerText") {
            Ok(text) if text.as_str().unwrap().contains("blixard ui --host 1") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

#[test]
fn a_login_that_has_ended_says_so() {
    let env = TestEnv::new();
    let friend = TestEnv::new();
    let node = env.node_with("data", &[("BLIXARD_UI_LISTEN", "127.0.0.1:0")]);
    let key = friend
        .run(&["client", "id", "-o", "name"])
        .succeeds()
        .stdout
        .trim()
        .to_owned();
    run(&env, &node, &format!("cluster grant {key} --role operator"));
    let browser = Browser::open(&run(&friend, &node, "ui --node 1"));

    // A node must not fetch from its own host for an operator.
    go(&browser, "images", "no images yet");
    browser.press("header .primary");
    browser.click("A URL…");
    browser.fill("url", "http://127.0.0.1:1/disk.raw");
    browser.click("Add");
    browser.sees("dialog [role=alert]", "guests cannot reach 127.0.0.1:1");

    run(&env, &node, &format!("cluster revoke {key}"));
    browser.sees("h1", "Your login has ended");
    browser.sees("main", "blixard ui --host 1");
}

fn key_of(user: &TestEnv) -> String {
    let printed = user.run(&["client", "id", "-o", "name"]).succeeds();
    printed.stdout.trim().to_owned()
}

#[test]
fn a_user_of_one_project_sees_only_that_project_until_the_role_expires() {
    let env = TestEnv::new();
    let friend = TestEnv::new();
    let node = env.node_with("data", &[("BLIXARD_UI_LISTEN", "127.0.0.1:0")]);
    let grant = format!(
        "client grant {} --role operator --project shop",
        key_of(&friend)
    );
    for line in [
        &format!("image import --name debian {}", env.disk("d.raw", 0)),
        "project create shop --vms 2 --memory 4G",
        "project create rival",
        "vm create web.shop --image debian --memory 512M --disk 3M",
        "vm create db.rival --image debian --memory 512M --disk 3M",
        &grant,
    ] {
        run(&env, &node, line);
    }
    let browser = Browser::open(&run(&friend, &node, "ui --node 1"));
    // The browser keeps only 250 requests by default, and the test reads all of them.
    browser
        .evaluate("performance.setResourceTimingBufferSize(10000)")
        .unwrap();
    browser.sees(".user", "operator in shop");
    browser.sees("tbody", "512 MiB of 4 GiB");
    assert_usable(&browser, "projects-of-a-user");

    // A name needs no project, and an image becomes one of the project.
    browser.press("header .primary");
    browser.fill("name", "web2");
    browser.fill_quantity("Memory", "256 MiB");
    browser.fill_quantity("Disk", "3 MiB");
    browser.submit();
    browser.sees("h1", "web2.shop");
    go(&browser, "images", "debian");
    browser.press("header .primary");
    browser.click("A file on this device…");
    browser.type_into("[name=file]", &env.disk("own.raw", 1));
    browser.submit();
    browser.sees("tbody", "disk · shop");
    browser.sees("[aria-label='Delete debian'][aria-disabled]", "Delete");
    go(&browser, "volumes", "No volumes");
    browser.press("header .primary");
    browser.fill("volume", "data");
    browser.fill_quantity("Size", "4 MiB");
    browser.submit();

    for (page, text) in [
        ("projects", "2 of 2"),
        ("vms", "web.shop"),
        ("vms/web.shop", "Latest events"),
        ("vms/web.shop/console", "blixard-guest: ready"),
        ("vms/web.shop/log", "blixard-guest: ready"),
        ("vms/web.shop/hardware", "Firmware"),
        ("vms/web.shop/disks", "no CD drives"),
        ("vms/web.shop/snapshots", "No snapshots"),
        ("vms/web.shop/backups", "need a target"),
        ("volumes", "data.shop"),
        ("lans", "No LANs"),
        ("operations", "Recently"),
        ("trash", "The trash is empty"),
        ("events", "web.shop"),
        ("nodes/1", "2 of 2"),
        ("settings", "2 of 2"),
    ] {
        go(&browser, page, text);
        assert!(!browser.text("body").contains("rival"), "{page}");
        browser.lacks("main .banner.bad, a[href^='#/nodes'], a[href='#/users']");
    }
    go(&browser, "vms/web.shop", "Latest events");
    browser.lacks("header.page [aria-disabled]");
    let refused = "performance.getEntriesByType('resource').filter((entry) => entry.responseStatus === 403).map((entry) => entry.name)";
    assert_eq!(browser.evaluate(refused).unwrap(), json!([]));
    assert_eq!(browser.errors(), [""; 0]);

    run(&env, &node, &format!("{grant} --ttl 2s"));
    browser.sees("h1", "Your login has ended");
}

#[test]
fn an_admin_creates_the_first_project_and_gives_roles_in_it() {
    let env = TestEnv::new();
    let node = env.node_with("data", &[("BLIXARD_UI_LISTEN", "127.0.0.1:0")]);
    let browser = Browser::open(&run(&env, &node, "ui --node 1"));
    go(&browser, "users", "No rules");
    browser.lacks("a[href='#/projects']");

    browser.click("Create project");
    browser.fill("name", "shop");
    browser.fill_quantity("Memory", "64 GiB");
    browser.fill("ports", "8000-8099");
    browser.sees("dialog", "create shop --memory 64G --ports 8000-8099");
    browser.submit();
    browser.sees(".sections", "Projects");

    browser.click("Add user");
    browser.fill("id", &key_of(&TestEnv::new()));
    browser.click("shop");
    browser.fill_quantity("Ends after", "8 hours");
    browser.submit();
    browser.sees("table[aria-label=users]", "viewer in shop until");
    browser.click("Add rule");
    browser.fill("claims", "groups=<b>shop</b>");
    browser.click("shop");
    browser.submit();
    browser.sees("table[aria-label=rules]", "groups=<b>shop</b>");
    assert_usable(&browser, "users-of-projects");

    go(&browser, "projects", "0 B of 64 GiB");
    browser.press("[aria-label='Change shop']");
    browser.fill("vms", "20");
    browser.submit();
    browser.sees("tbody", "0 of 20");
    browser.sees("tbody", "ports 8000-8099");
    assert_usable(&browser, "projects-of-an-admin");
    browser.press("[aria-label='Delete shop']");
    browser.submit();
    browser.lacks("a[href='#/projects']");
    assert_eq!(browser.errors(), [""; 0]);
}

#[test]
fn pools_and_devices_are_added_used_and_removed() {
    let env = TestEnv::new();
    let node = env.node_with("data", &[("BLIXARD_UI_LISTEN", "127.0.0.1:0")]);
    let browser = Browser::open(&run(&env, &node, "ui --node 1"));
    go(&browser, "pools", "data directory");
    browser.click("Add pool");
    browser.fill("pool", "fast");
    browser.fill("path", env.path("fast").to_str().unwrap());
    browser.submit();
    browser.sees("tbody", "/fast");
    assert_usable(&browser, "pools");

    run(&env, &node, "volume create data --size 8M");
    go(&browser, "volumes", "pool default");
    browser.press("[aria-label='Move data']");
    browser.choose("[name=pool]", "fast");
    browser.submit();
    browser.sees("tbody", "pool fast");

    go(&browser, "devices", "No devices");
    browser.click("Name a device");
    browser.fill("device", "zigbee");
    browser.fill("usb", "ffff:fffe");
    browser.sees("dialog", "--usb ffff:fffe");
    browser.submit();
    browser.sees("tbody", "USB ffff:fffe");
    assert_usable(&browser, "devices");
    browser.press("[aria-label^='Remove zigbee']");
    browser.submit();
    browser.sees("main", "No devices");

    run(&env, &node, "volume delete data --yes");
    go(&browser, "pools", "/fast");
    browser.press("[aria-label^='Remove fast']");
    browser.submit();
    browser.sees("body", "Pool fast is removed");
    assert_eq!(browser.errors(), [""; 0]);
}

#[test]
fn a_policy_is_added_changed_and_deleted() {
    let env = TestEnv::new();
    let node = env.node_with("data", &[("BLIXARD_UI_LISTEN", "127.0.0.1:0")]);
    for line in [
        &format!("image import --name debian {}", env.disk("d.raw", 0)),
        "vm create web --image debian --memory 512M --disk 3M --label env=prod",
    ] {
        run(&env, &node, line);
    }
    let browser = Browser::open(&run(&env, &node, "ui --node 1"));
    go(&browser, "policies", "No policies");
    browser.click("Add policy");
    browser.fill("name", "prod");
    browser.fill("labels", "env=prod");
    browser.choose("[aria-label=Snapshots]", "every hour");
    browser.sees("dialog", "VMs that have these labels: 1");
    browser.sees(
        "dialog",
        "policy add prod --label env=prod --snapshots hourly:24",
    );
    assert_usable(&browser, "policy-form");
    browser.submit();
    browser.sees("tbody", "snapshots every hour (keeps 24 latest)");

    browser.press("[aria-label='Change prod']");
    browser.fill("replicas", "2");
    browser.submit();
    browser.sees("tbody", "2 replicas, snapshots every hour");
    assert_usable(&browser, "policies");
    go(&browser, "vms/web", "replicas 2, from policy prod");
    // The fake hypervisor cannot read a disk.
    browser.sees("main .banner.bad", "Its snapshots fail");

    go(&browser, "policies", "env=prod");
    browser.press("[aria-label='Delete prod']");
    browser.sees("dialog .losses", "Scheduled snapshots end for web");
    browser.submit();
    browser.sees("main", "No policies");
    assert_eq!(browser.errors(), [""; 0]);
}
