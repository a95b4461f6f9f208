//! Domains of VMs, their projects, and the times at which the leader orders certificates.

use blixard_core::domain::{
    AcmeAccount, AuthorityChange, AuthoritySettings, DomainCertificate, DomainChange, DomainTask,
    IssuanceFailure, IssuanceStep, LETS_ENCRYPT, OpenOrder, PrivateKey, Renewal,
};
use blixard_core::{
    Change, Command, DefineVm, DomainName, DomainRoute, FeatureLevel, NodeId, Outcome, State,
    TeamChange, Topic, UnixMs,
};
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::definitions::apply;
use crate::disks::raise_to;
use crate::generator::{by_node, upgraded_prelude, vm_id};
use crate::notifications::add_recipient;
use crate::teams::create_project;

const MINUTE: u64 = 60_000;
const DAY: u64 = 24 * 60 * MINUTE;
const KEY: &str = "the private key";

fn wiki() -> DomainName {
    "wiki.example.org".parse().unwrap()
}

fn account(url: &str) -> AcmeAccount {
    AcmeAccount {
        url: url.to_owned(),
        key: PrivateKey(KEY.to_owned()),
        thumbprint: format!("thumbprint of {url}"),
    }
}

pub(crate) fn set_authority(suffix: &str, directory: &str) -> Change {
    let settings = AuthoritySettings {
        directory: directory.to_owned(),
        roots_pem: None,
        email: None,
    };
    let change = AuthorityChange::Set(settings, account(directory));
    Change::Authority(suffix.to_owned(), Box::new(change))
}

fn certificate(expires_at: u64, renews_at: Option<u64>) -> DomainCertificate {
    DomainCertificate {
        chain_pem: "the chain".to_owned(),
        key: PrivateKey(KEY.to_owned()),
        issuer: "the CA".to_owned(),
        expires_at: UnixMs(expires_at),
        renewal: renews_at.map(|at| Renewal {
            at: UnixMs(at),
            account: LETS_ENCRYPT.to_owned(),
        }),
    }
}

pub(crate) fn upload(name: &str) -> Change {
    let change = DomainChange::Set {
        certificate: Some(Box::new(certificate(90 * DAY, None))),
        health_path: Some("/up".to_owned()),
    };
    Change::Domain(name.parse().unwrap(), change)
}

pub(crate) fn any_change() -> impl Strategy<Value = Change> {
    prop_oneof![
        Just(upload("wiki.example.org")),
        Just(Change::Domain(wiki(), DomainChange::Delete)),
        Just(set_authority("default", LETS_ENCRYPT)),
    ]
}

fn define(state: &mut State, number: u8, name: &str, card: Value) -> Outcome {
    let definition = json!({ "name": name, "image": "image-0", "network_cards": [card] });
    let id = vm_id(number);
    let mut command = DefineVm::create(id, serde_json::from_value(definition).unwrap());
    command.is_new = !state.vms.contains_key(&id);
    apply(state, Change::DefineVm(Box::new(command)))
}

/// Returns a cluster of two nodes, in which node 1 serves the VM `wiki`.
fn with_wiki() -> State {
    let mut state = State::default();
    for command in upgraded_prelude(2) {
        state.apply(&command).unwrap();
    }
    raise_to(&mut state, FeatureLevel::FIFTH);
    let card = json!({ "domains": ["wiki.example.org:3000@1"] });
    define(&mut state, 1, "wiki", card).unwrap();
    apply(&mut state, set_authority("default", LETS_ENCRYPT)).unwrap();
    apply(&mut state, add_recipient("ops", &[Topic::VmFailed])).unwrap();
    state
}

fn version(state: &State) -> u64 {
    let settings = state.domains.get(&wiki());
    settings.map_or(0, |settings| settings.issuance.version)
}

fn step_of_version(state: &mut State, version: u64, at: u64, step: IssuanceStep) -> Outcome {
    let change = Change::Domain(wiki(), DomainChange::Step(version, Box::new(step)));
    let at = UnixMs(at);
    state.apply(&Command {
        at,
        ..by_node(1, change)
    })
}

fn step(state: &mut State, at: u64, step: IssuanceStep) {
    step_of_version(state, version(state), at, step).unwrap();
}

fn refuse(state: &mut State, at: u64, retry_at: Option<u64>) {
    let failure = IssuanceFailure {
        reason: "no".to_owned(),
        is_refusal: true,
        retry_at: retry_at.map(UnixMs),
    };
    step(state, at, IssuanceStep::Failed(failure));
}

fn issue(state: &mut State, at: u64) {
    let issued = certificate(at + 90 * DAY, Some(at + 60 * DAY));
    step(state, at, IssuanceStep::Issued(issued));
}

fn due(state: &State, at: u64) -> Vec<DomainTask> {
    let tasks = state.due_domain_tasks(UnixMs(at)).into_iter();
    tasks.map(|(_, task)| task).collect()
}

fn next_attempt(state: &State) -> u64 {
    state.domains[&wiki()].issuance.next_attempt_at().0
}

fn notifications(state: &State) -> Vec<&str> {
    let queue = state.notifications.queue.iter();
    queue.map(|queued| queued.text.as_str()).collect()
}

#[track_caller]
fn assert_refused(outcome: Outcome, reason: &str) {
    let text = outcome.unwrap_err().to_string();
    assert!(text.contains(reason), "{text}");
}

#[test]
fn a_domain_is_read_as_people_write_it() {
    for (text, expected) in [
        ("Wiki.Example.org.@all", Ok("wiki.example.org:80@all")),
        ("a.org/tls@site=cloud", Ok("a.org:443/tls@site=cloud")),
        ("a.org:50051/H2C@3", Ok("a.org:50051/h2c@3")),
        ("a.org", Err("names no public hosts")),
        ("https://a.org@all", Err("is a URL")),
        ("*.a.org@all", Err("wildcard")),
        ("bücher.org@all", Err("Punycode")),
        ("192.0.2.1@all", Err("IP address")),
        ("wiki@all", Err("whole name")),
        ("a..org@all", Err("letters, digits")),
        ("a.org:0@all", Err("no port")),
    ] {
        match (text.parse::<DomainRoute>(), expected) {
            (Ok(route), Ok(expected)) => assert_eq!(route.to_string(), expected),
            (Err(error), Err(expected)) => assert!(error.contains(expected), "{error}"),
            (parsed, _) => panic!("{text}: {parsed:?}"),
        }
    }
}

#[test]
fn a_domain_that_cannot_work_is_refused() {
    for (card, reason) in [
        (json!({ "publish": ["443:443"] }), "ports 80 and 443"),
        (json!({ "publish": ["80:8080@all"] }), "ports 80 and 443"),
        (
            json!({ "publish": ["80:80@2"], "domains": ["b.org@2"] }),
            "ports 80 and 443",
        ),
        (
            json!({ "domains": ["wiki.example.org/h2c@2"] }),
            "with the protocol http",
        ),
        (json!({ "domains": ["b.org@1", "b.org@2"] }), "twice"),
        (
            json!({ "domains": ["b.org@1"], "network": "user" }),
            "private network",
        ),
        (json!({ "domains": ["b.org@9"] }), "9"),
    ] {
        assert_refused(define(&mut with_wiki(), 2, "other", card), reason);
    }

    let mut state = with_wiki();
    define(&mut state, 2, "other", json!({ "publish": ["443:443@2"] })).unwrap();
    let everywhere = json!({ "domains": ["wiki.example.org@all"] });
    assert_refused(
        define(&mut state, 1, "wiki", everywhere),
        "ports 80 and 443",
    );
}

#[test]
fn a_name_belongs_to_one_project() {
    let mut state = with_wiki();
    let shop = |grants: &[&str]| json!({ "name": "shop", "domains": grants });
    let taking = create_project(shop(&["example.org@all"]));
    assert_refused(apply(&mut state, taking), "would pass to another project");
    apply(&mut state, create_project(shop(&["shop.org@2"]))).unwrap();
    let below = create_project(json!({ "name": "blog", "domains": ["blog.shop.org@2"] }));
    assert_refused(apply(&mut state, below), "project shop has the domain");

    for (vm, domain, reason) in [
        ("other", "www.shop.org@2", "granted to another project"),
        ("web.shop", "wiki.example.org@2", "may not use"),
        ("web.shop", "myshop.org@2", "may not use"),
        ("web.shop", "www.shop.org@1", "may not use"),
    ] {
        assert_refused(
            define(&mut state, 2, vm, json!({ "domains": [domain] })),
            reason,
        );
    }

    // A certificate must not pass to the operators of `default`.
    apply(&mut state, upload("www.shop.org")).unwrap();
    let without = TeamChange::DefineProject(serde_json::from_value(shop(&[])).unwrap());
    assert_refused(apply(&mut state, Change::Team(without)), "would pass");
    define(
        &mut state,
        2,
        "web.shop",
        json!({ "domains": ["www.shop.org@2"] }),
    )
    .unwrap();
}

#[test]
fn the_ca_with_the_longest_suffix_has_a_name() {
    let mut state = with_wiki();
    apply(&mut state, set_authority("org", "https://one")).unwrap();
    apply(&mut state, set_authority("b.org", "https://two")).unwrap();
    let directory = |name: &str| {
        let authority = state.authority_for(&name.parse().unwrap());
        authority.map(|authority| authority.settings.directory.as_str())
    };
    assert_eq!(directory("a.b.org"), Ok("https://two"));
    assert_eq!(directory("ab.org"), Ok("https://one"));
    assert_eq!(directory("a.com"), Ok(LETS_ENCRYPT));
    assert!(directory("nas.home.arpa").is_err());
}

#[test]
fn the_step_of_a_former_leader_has_no_effect() {
    let mut state = with_wiki();
    let order = |url: &str| {
        IssuanceStep::Ordered(OpenOrder {
            url: url.to_owned(),
            account: LETS_ENCRYPT.to_owned(),
            key: PrivateKey(KEY.to_owned()),
        })
    };
    step(&mut state, 1, order("first"));
    assert_refused(
        step_of_version(&mut state, 0, 2, order("second")),
        "meanwhile",
    );
    assert_eq!(
        state.domains[&wiki()].issuance.order.as_ref().unwrap().url,
        "first"
    );
    assert!(!format!("{state:?}").contains(KEY));
}

#[test]
fn refusals_back_off_and_no_user_shortens_a_rate_limit() {
    let mut state = with_wiki();
    let mut waits = Vec::new();
    let mut now = DAY;
    for _ in 0..9 {
        refuse(&mut state, now, None);
        waits.push((next_attempt(&state) - now) / MINUTE);
        now = next_attempt(&state);
    }
    assert_eq!(waits, [15, 30, 60, 120, 240, 480, 960, 1440, 1440]);

    let mut state = with_wiki();
    refuse(&mut state, DAY, Some(DAY + 5 * MINUTE));
    apply(&mut state, Change::Domain(wiki(), DomainChange::Renew)).unwrap();
    assert_eq!(due(&state, DAY + 4 * MINUTE), []);
    assert_eq!(due(&state, DAY + 5 * MINUTE), [DomainTask::Order]);
}

#[test]
fn a_renewal_tells_an_unknown_name_from_one_without_a_vm() {
    let mut state = with_wiki();
    let name = "shop.example.org";
    let renew = || Change::Domain(name.parse().unwrap(), DomainChange::Renew);
    let refusal = apply(&mut state, renew()).unwrap_err().to_string();
    assert!(refusal.starts_with("there is no domain shop."), "{refusal}");

    apply(&mut state, upload(name)).unwrap();
    let refusal = apply(&mut state, renew()).unwrap_err().to_string();
    assert!(refusal.starts_with("no VM needs"), "{refusal}");
}

#[test]
fn no_user_causes_more_than_four_orders_of_a_name_in_an_hour() {
    let mut state = with_wiki();
    for minute in 0..4 {
        assert_eq!(due(&state, DAY + minute * MINUTE), [DomainTask::Order]);
        refuse(&mut state, DAY + minute * MINUTE, None);
        apply(&mut state, Change::Domain(wiki(), DomainChange::Renew)).unwrap();
    }
    assert_eq!(next_attempt(&state), DAY + 60 * MINUTE);

    define(&mut state, 1, "wiki", json!({})).unwrap();
    assert!(state.domain_names().is_empty());
    assert_eq!(due(&state, DAY + 62 * MINUTE), []);
    assert_eq!(due(&state, DAY + 63 * MINUTE), [DomainTask::Forget]);
}

#[test]
fn a_restored_vm_loses_only_the_domains_that_cannot_work() {
    let domains = ["wiki.example.org@1", "b.org@9"];
    let definition =
        json!({ "name": "old", "image": "image-0", "network_cards": [{ "domains": domains }] });
    let mut definition = serde_json::from_value(definition).unwrap();
    let notes = with_wiki().leave_out_missing(&mut definition, None);
    assert_eq!(definition.card().domains, [domains[0].parse().unwrap()]);
    assert!(notes[0].contains("domain b.org is gone"), "{notes:?}");
}

#[test]
fn a_failing_renewal_is_reported_after_a_day_and_retried_until_the_end() {
    let mut state = with_wiki();
    issue(&mut state, 0);
    assert_eq!(due(&state, 59 * DAY), []);
    assert_eq!(due(&state, 60 * DAY), [DomainTask::Order]);

    refuse(&mut state, 60 * DAY, None);
    assert_eq!(due(&state, 61 * DAY - 1), [DomainTask::Order]);
    assert_eq!(due(&state, 61 * DAY), [DomainTask::Warn]);
    step(&mut state, 61 * DAY, IssuanceStep::Warn);
    assert_eq!(due(&state, 61 * DAY), [DomainTask::Order]);

    refuse(&mut state, 90 * DAY - 100 * MINUTE, None);
    assert_eq!(next_attempt(&state), 90 * DAY - 90 * MINUTE);
    issue(&mut state, 90 * DAY);
    let expected = [
        "domain wiki.example.org: it cannot get a new certificate: no",
        "domain wiki.example.org: it has a new certificate",
    ];
    assert_eq!(notifications(&state), expected);
}

#[test]
fn an_uploaded_certificate_is_not_replaced_but_its_end_is_reported() {
    let mut state = with_wiki();
    apply(&mut state, upload("wiki.example.org")).unwrap();
    assert_eq!(due(&state, 75 * DAY), []);
    assert_eq!(due(&state, 76 * DAY), [DomainTask::Warn]);
    step(&mut state, 76 * DAY, IssuanceStep::Warn);
    assert_eq!(due(&state, 99 * DAY), []);
    assert!(notifications(&state)[0].contains("expires within 14 days"));
}

#[test]
fn a_removed_name_is_never_renewed() {
    let mut state = with_wiki();
    issue(&mut state, 0);
    define(&mut state, 1, "wiki", json!({})).unwrap();
    assert_eq!(due(&state, 89 * DAY), []);
    assert_eq!(due(&state, 90 * DAY), [DomainTask::Forget]);
    step(&mut state, 90 * DAY, IssuanceStep::Forget);
    assert!(state.domains.is_empty());
}

#[test]
fn a_removed_host_cannot_use_the_account_that_it_knows() {
    let mut state = with_wiki();
    issue(&mut state, 0);
    let thumbprint = |state: &State| {
        state.domains_served_by(NodeId(1))[&wiki()]
            .thumbprint
            .clone()
    };
    assert_eq!(thumbprint(&state), Some(account(LETS_ENCRYPT).thumbprint));
    assert!(state.domains_served_by(NodeId(2)).is_empty());

    let node = NodeId(2);
    apply(&mut state, Change::RemoveNode { node, force: true }).unwrap();
    assert_eq!((thumbprint(&state), due(&state, DAY)), (None, vec![]));
    assert_eq!(due(&state, 76 * DAY), [DomainTask::Warn]);

    let replacement = AuthorityChange::ReplaceAccount(LETS_ENCRYPT.to_owned(), account("new"));
    apply(
        &mut state,
        Change::Authority("default".to_owned(), Box::new(replacement)),
    )
    .unwrap();
    assert_eq!(thumbprint(&state), Some(account("new").thumbprint));
    assert_eq!(due(&state, DAY), [DomainTask::Order]);
}
