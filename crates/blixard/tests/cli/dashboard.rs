//! The web dashboard: the checks of its server, and a walk through its pages in a real browser.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use blixard_core::ErrorCode;

use crate::program::dashboard::{Browser, BrowserResponse, Dashboard, ENTER, request};
use crate::test_node::{Exit, Node, TestEnv, eventually};

/// Text that changes the page if it is read as markup, and breaks a command that does not quote it.
const MARKUP: &str = "<b>it's $HOME</b>";

/// Headers with which a browser that has logged in sends its requests.
struct Session {
    host: String,
    origin: String,
    cookie: String,
    csrf: String,
}

fn log_in(address: &str, link: &str, origin: &str) -> BrowserResponse {
    let token = format!("x-blixard-token: {}", link.split_once("#token=").unwrap().1);
    request(
        address,
        "POST /session",
        &[
            &format!("Host: {address}"),
            &format!("Origin: {origin}"),
            &token,
        ],
        "",
    )
}

fn session(dashboard: &Dashboard) -> Session {
    let address = dashboard.address();
    let answer = log_in(address, &dashboard.link, &format!("http://{address}"));
    let (cookie, attributes) = answer
        .header("set-cookie")
        .unwrap()
        .split_once(';')
        .unwrap();
    assert!(
        attributes.contains("HttpOnly") && attributes.contains("SameSite=Strict"),
        "{answer:?}"
    );
    Session {
        host: format!("Host: {address}"),
        origin: format!("Origin: http://{address}"),
        cookie: format!("Cookie: other=ä; {cookie}"),
        csrf: serde_json::from_str::<serde_json::Value>(&answer.body).unwrap()["csrf"]
            .as_str()
            .unwrap()
            .to_owned(),
    }
}

/// Logs in to a dashboard. Returns a function that sends a request with a JSON body as its pages do.
pub(crate) fn page_requests(dashboard: &Dashboard) -> impl Fn(&str, &str) -> BrowserResponse {
    let Session {
        host,
        origin,
        cookie,
        csrf,
    } = session(dashboard);
    let token = format!("x-blixard-csrf: {csrf}");
    move |line, body| {
        request(
            dashboard.address(),
            line,
            &[
                &host,
                &origin,
                &cookie,
                &token,
                "Content-Type: application/json",
            ],
            body,
        )
    }
}

#[test]
fn a_link_logs_in_once_and_reaches_the_browser_in_a_private_file() {
    let env = TestEnv::new();
    let _node = env.node();
    let opener = env.write(
        "xdg-open",
        "#!/bin/sh\necho \"$@\" > opening && /bin/mv opening opened\n",
    );
    std::fs::set_permissions(opener, std::fs::Permissions::from_mode(0o700)).unwrap();
    let mut command = env.command(&["ui"]);
    command
        .env("DISPLAY", ":0")
        .env("PATH", env.path(""))
        .env("TMPDIR", env.path(""));
    let dashboard =
        Dashboard::start(command.stderr(std::fs::File::create(env.path("notes")).unwrap()));
    let opened = eventually("the browser", || {
        std::fs::read_to_string(env.path("opened")).ok()
    });
    let redirect = Path::new(opened.trim());
    assert!(
        std::fs::read_to_string(redirect)
            .unwrap()
            .contains(&dashboard.link)
    );
    assert_eq!(
        redirect.metadata().unwrap().permissions().mode() & 0o777,
        0o600
    );

    let address = dashboard.address();
    let origin = format!("http://{address}");
    let is_refused = |answer: BrowserResponse, status| {
        answer.status == status && answer.header("set-cookie").is_none()
    };
    assert!(is_refused(log_in(address, "#token=", &origin), 401));
    assert!(is_refused(
        log_in(address, &format!("{}0", dashboard.link), &origin),
        401
    ));
    assert!(is_refused(
        log_in(address, &dashboard.link, "http://127.0.0.1:1"),
        403
    ));
    assert_eq!(log_in(address, &dashboard.link, &origin).status, 200);
    assert!(
        is_refused(log_in(address, &dashboard.link, &origin), 401),
        "the link is used up"
    );

    let next = eventually("the next link", || {
        let notes = std::fs::read_to_string(env.path("notes")).unwrap();
        Some(
            notes
                .split_once("another one: ")?
                .1
                .split_once('\n')?
                .0
                .to_owned(),
        )
    });
    assert!(!redirect.exists());
    assert_eq!(log_in(address, &next, &origin).status, 200);
    env.run(&["ui", "--listen", "0.0.0.0:0"])
        .ends_with(Exit::Usage);
    assert!(
        env.run(&["ui", "--listen", address])
            .ends_with(Exit::Failure)
            .stderr
            .contains("another port")
    );
}

#[test]
fn requests_need_host_origin_cookie_and_csrf_token() {
    let env = TestEnv::new();
    let _node = env.node();
    let dashboard = Dashboard::start(&mut env.command(&["ui", "--no-open"]));
    let Session {
        host,
        origin,
        cookie,
        csrf,
    } = &session(&dashboard);
    let status = |line, headers: &[&str]| request(dashboard.address(), line, headers, "").status;
    let token = &format!("x-blixard-csrf: {csrf}");
    let protocol = &format!("Sec-WebSocket-Protocol: {csrf}");
    let upgrade =
        "Connection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==";
    let read = "GET /v1/vms";
    let write = "PUT /v1/documents/notes";
    let socket = "GET /socket/v1/events/watch";

    for (line, token) in [
        (read, token),
        (write, token),
        (socket, &format!("{upgrade}\r\n{protocol}")),
    ] {
        assert_eq!(
            status(line, &[host, origin, token]),
            401,
            "{line} without the cookie"
        );
        assert_eq!(
            status(line, &[host, origin, &format!("{cookie}0"), token]),
            401,
            "{line} with a wrong cookie"
        );
        assert_eq!(
            status(line, &[host, origin, cookie]),
            401,
            "{line} without the token"
        );
        assert_eq!(
            status(line, &[host, origin, cookie, &format!("{token}0")]),
            401,
            "{line} with a wrong token"
        );
        for other in [
            "Origin: null",
            "Origin: http://127.0.0.1:1",
            "Origin: http://site.example",
        ] {
            assert_eq!(
                status(line, &[host, other, cookie, token]),
                403,
                "{line} with {other}"
            );
        }
        for name in ["site.example", "127.0.0.1.example", "localhost.example"] {
            let host = format!("Host: {name}");
            let origin = format!("Origin: http://{name}");
            assert_eq!(
                status(line, &[&host, &origin, cookie, token]),
                403,
                "{line} with {host}"
            );
        }
    }
    assert_eq!(
        status(write, &[host, cookie, token]),
        403,
        "a write without an origin"
    );
    assert_eq!(
        status(socket, &[host, cookie, upgrade, protocol]),
        403,
        "a WebSocket without an origin"
    );
    assert_eq!(status("GET /session", &[host, cookie]), 401);
    assert!(
        !env.run(&["doc", "list"])
            .succeeds()
            .stdout
            .contains("notes")
    );

    assert_eq!(status(read, &[host, cookie, token]), 200);
    assert_eq!(
        status(read, &["Host: localhost:8420", cookie, token]),
        200,
        "through a forwarded port"
    );
    assert_eq!(status(write, &[host, origin, cookie, token]), 200);
    let with_bad_id: [&str; 5] = [host, origin, cookie, token, "x-blixard-request: bad"];
    assert_eq!(
        status("POST /v1/vms/web/start", &with_bad_id),
        400,
        "the node gets the id of the request"
    );
    assert_eq!(
        status(socket, &[host, origin, cookie, upgrade, protocol]),
        101
    );
    assert_eq!(status("GET /../Cargo.toml", &[host, cookie, token]), 404);
    let page = request(dashboard.address(), "GET /", &[host], "");
    let policy = page.header("content-security-policy").unwrap();
    assert!(
        policy.starts_with("default-src 'none'") && !policy.contains("unsafe"),
        "{page:?}"
    );
}

/// Opens a section of the dashboard.
pub(crate) fn go(browser: &Browser, section: &str) {
    follow(browser, ".side .sections", section);
}

/// Opens a tab of a section.
pub(crate) fn go_to_tab(browser: &Browser, section: &str, tab: &str) {
    go(browser, section);
    follow(browser, "main .tabs", tab);
}

/// Activates a link of a bar, and waits until the bar marks it.
fn follow(browser: &Browser, bar: &str, page: &str) {
    browser.press(&format!("{bar} a[href='#/{page}']"));
    browser.until(page, || {
        let shown = browser.evaluate(&format!(
            "document.querySelector('{bar} [aria-current]').hash"
        ))?;
        if shown == format!("#/{page}") {
            Ok(())
        } else {
            Err(shown.to_string())
        }
    });
}

/// Runs the command that the open dialog shows, in a shell, and closes the dialog.
pub(crate) fn run_shown_command(env: &TestEnv, browser: &Browser) {
    let line = browser.text("dialog .command code");
    let mut shell = env.command_of(
        "sh",
        &[
            "-ec",
            &format!("blixard() {{ \"$PROGRAM\" \"$@\"; }}\n{line}"),
        ],
    );
    let output = shell
        .env("PROGRAM", crate::program::PROGRAM)
        .output()
        .unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    browser.cancel();
}

#[test]
fn a_browser_walks_through_all_pages() {
    let env = TestEnv::new();
    let first = env.node();
    let dashboard =
        Dashboard::start(&mut env.command(&["ui", "--no-open", "--addr", &first.address]));
    let browser = Browser::open(&dashboard.link);
    assert_eq!(
        browser.evaluate("location.hash + document.cookie").unwrap(),
        "#/",
        "scripts see no secret there"
    );
    browser.sees(".banner", "Your host is up");
    browser.sees(".user", "admin");
    let _second = env.join(&first, "2");
    browser.sees(".picture", "office");
    go(&browser, "hosts");
    browser.sees("table", "site=office");
    let run = |arguments: &[&str]| {
        env.run(&[arguments, &["--addr", &first.address]].concat())
            .succeeds()
    };

    go_to_tab(&browser, "hosts", "network");
    browser.sees("table", "direct");
    limit_and_pause_a_transfer(&env, &browser, &first);
    operate_a_vm(&browser);

    go(&browser, "vms");
    browser.sees("main", "no VMs yet");
    let label = format!("note={MARKUP}");
    run(&[
        "vm", "create", "db", "--image", "debian", "--memory", "512M", "--disk", "16M", "--label",
        &label,
    ]);
    browser.sees("tbody", MARKUP);
    browser.press("header .primary");
    browser.type_into("[name=name]", "cache");
    browser.click("Hardware");
    browser.type_into("[name=tpm]", " ");
    browser.click("General");
    browser.fill("label", "\"a=b c\"");
    run_shown_command(&env, &browser);
    browser.sees("tbody", "a=b c");
    assert!(run(&["export", "cache"]).stdout.contains("tpm: true"));
    run(&[
        "vm",
        "create",
        "ci",
        "--image",
        "debian",
        "--memory",
        "48M",
        "--disk",
        "16M",
        "--count",
        "10",
        "--no-start",
    ]);
    find_and_delete_many(&browser);
    upload_an_image(&env, &browser);

    go(&browser, "documents");
    browser.press("a[href='#/documents/config']");
    browser.sees("main", "has no keys");
    browser.press("header .primary");
    browser.type_into("[name=key]", "motd");
    browser.type_into("[name=value]", MARKUP);
    run_shown_command(&env, &browser);
    browser.press("[aria-label='Edit motd']");
    browser.type_into("[name=value]", "!");
    browser.submit();
    assert_eq!(
        run(&["doc", "get", "config", "motd"]).stdout,
        format!("{MARKUP}!")
    );

    go(&browser, "users");
    browser.press("header .primary");
    browser.type_into(
        "[name=id]",
        TestEnv::new()
            .run(&["client", "id"])
            .succeeds()
            .stdout
            .trim(),
    );
    browser.type_into("[name=name]", MARKUP);
    browser.submit();
    browser.sees("tbody", MARKUP);
    go(&browser, "settings");
    browser.press("[aria-label='Change the number of copies']");
    browser.type_into("[name=copies]", "\u{e013}");
    browser.submit();
    browser.sees("dd:last-child", "3 hosts");
    env.run(&[
        "image",
        "delete",
        "debian",
        "--addr",
        &first.address,
        "-o",
        "json",
    ])
    .ends_with(Exit::Conflict)
    .with_code(ErrorCode::InUse);
    go_to_tab(&browser, "events", "audit");
    browser.sees("tbody", "rejected");
    go(&browser, "nodes");
    browser.press("a[href='#/nodes/1']");
    browser.sees(".graph", "Memory");
    browser.click("Log");
    browser.sees("tbody", "this node became the leader");
    go(&browser, "events");
    browser.sees("tbody", "vm deleted");
    assert_eq!(browser.errors(), [""; 0]);

    drop(dashboard);
    browser.sees("main", "check that blixard ui runs");
}

fn limit_and_pause_a_transfer(env: &TestEnv, browser: &Browser, first: &Node) {
    go_to_tab(browser, "hosts", "transfers");
    browser.press("[aria-label^='Set limits of'][aria-label$='(2)']");
    browser.fill_quantity("Receiving", "128 KiB/s");
    browser.submit();
    browser.sees("table[aria-label=limits]", "128 KiB/s");
    // At this rate the copy takes longer than a test waits for any condition.
    let mut disk = vec![0; 16 << 20];
    blake3::Hasher::new().finalize_xof().fill(&mut disk);
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    env.run(&[
        "image",
        "import",
        "--name",
        "debian",
        &env.write("d.raw", disk),
        "--addr",
        &first.address,
    ])
    .succeeds();
    go(browser, "operations");
    browser.sees("tbody", "Transfer of debian");
    browser.press("[aria-label^='Pause Transfer of debian to']");
    browser.sees("tbody", "Paused");
    env.run(&[
        "transfer",
        "limit",
        "--down",
        "none",
        "--node",
        "2",
        "--addr",
        &first.address,
    ])
    .succeeds();
    browser.press("[aria-label^='Resume Transfer of debian to']");
    go(browser, "images");
    browser.sees("tbody .badge.good", "(2)");
}

fn operate_a_vm(browser: &Browser) {
    go(browser, "vms");
    browser.press("header .primary");
    browser.type_into("[name=name]", "web");
    // The node chooses the values for the image and the system.
    browser.sees("dialog code", "--vcpus 1 --memory 1G --disk 10G --addr");
    browser.click("Windows");
    browser.sees("dialog code", "--vcpus 2 --memory 4G");
    browser.sees("dialog code", "--tpm");
    browser.click("Linux");
    browser.sees("dialog code", "--vcpus 1 --memory 1G --disk 10G --addr");
    browser.fill_quantity("Memory", "512 MiB");
    browser.fill_quantity("Disk", "16 MiB");
    browser.sees(
        "dialog code",
        "blixard vm create web --image debian --vcpus 1 --memory 512M --disk 16M --addr 127.0.0.1:",
    );
    browser.submit();
    browser.sees("h1 .badge", "running");
    go(browser, "vms");
    browser.press("header .primary");
    browser.type_into("[name=name]", "web");
    // The node checks the form before it is sent.
    browser.sees("dialog [role=alert]", "exists");
    browser.cancel();

    browser.press("main a[href='#/vms/web']");
    browser.press("[aria-label='Edit web']");
    browser.fill_quantity("Memory", "1 GiB");
    browser.sees("dialog code", "blixard vm set web --memory 1G --addr");
    browser.sees("dialog .changes", "at the next start");
    browser.click("Save");
    browser.sees("dialog", "The VM is changed");
    browser.cancel();
    browser.sees("dl", "1 GiB from the next start");
    browser.sees("dl", "512 MiB");
    browser.press(".tabs a[href$=console]");
    browser.sees(".terminal", "blixard-guest: ready");
    // The guest echoes its input. Here that includes a sequence that moves the cursor back over "xx".
    browser.type_into(".terminal textarea", &format!("{MARKUP} xx\u{e00c}[2Dok"));
    browser.sees(".terminal", &format!("{MARKUP} ok"));
    browser.press(".tabs a[href$=log]");
    browser.sees(".log", &format!("{MARKUP} xxok"));

    browser.press("[aria-label='Stop web']");
    browser.submit();
    browser.sees("h1 .badge", "stopped");
    browser.press("[aria-label='Start web']");
    browser.sees("h1 .badge", "running");
    let delete = || {
        browser.click("More");
        browser.press("[aria-label='Delete web']");
        browser.sees("dialog", "The trash keeps its disk");
        browser.submit();
    };
    delete();
    browser.click("Undo");
    browser.sees("#notices", "is back from the trash");
    browser.press("main a[href='#/vms/web']");
    browser.sees("h1 .badge", "stopped");
    delete();
}

fn find_and_delete_many(browser: &Browser) {
    browser.type_into(".filter", "ci- 48 MiB");
    browser.sees("tbody tr:nth-child(2) .name", "ci-2");
    browser.click("Name");
    browser.evaluate("location.reload()").unwrap();
    browser.sees("tbody tr:first-child .name", "ci-10");
    browser.type_into("[aria-label='Select all VMs']", " ");
    browser.press("[aria-label='Delete 10 VMs']");
    browser.submit();
    browser.sees("main", "Nothing matches");

    browser.type_into("h1", "/");
    browser.type_into("dialog input", &format!("a=b{ENTER}"));
    browser.sees("h1", "cache");
}

fn upload_an_image(env: &TestEnv, browser: &Browser) {
    go(browser, "images");
    for (file, outcome) in [
        (env.write("page.img", "<html>"), "a web page"),
        (env.disk("Own Disk.raw", 1), "is added"),
    ] {
        browser.press("header .primary");
        browser.click("A file on this device…");
        browser.type_into("[name=file]", &file);
        browser.click("Add");
        browser.sees("dialog, #notices", outcome);
        browser
            .evaluate("document.querySelector('dialog')?.close()")
            .unwrap();
    }
    browser.sees("tbody", "own-disk");
    go(browser, "operations");
    browser.press("[aria-label='Dismiss Import of page']");
    browser.lacks("[aria-label='Dismiss Import of page']");
}
