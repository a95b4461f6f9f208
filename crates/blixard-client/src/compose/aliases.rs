//! Finds the services that reach another service by a name that only Docker resolves.
//!
//! A VM has one DNS name. Under Docker, a service also has its `container_name`, its `hostname` and its `aliases`, and
//! its own name may have characters that the name of a VM lacks. The same word is often the name of a database or a
//! user too, so only a word that stands where a host stands counts.

use std::collections::BTreeMap;

use super::findings::{Findings, quoted};
use super::service::Service;
use super::tree::Node;

/// Parts of the names of variables and options whose whole value is a host.
const HOST_WORDS: [&str; 6] = ["HOST", "SERVER", "ADDR", "URL", "URI", "ENDPOINT"];
/// Longest user and password in a URL that are recognised as such.
const LOGIN_CHARS_MAX: usize = 256;

/// Refuses each use of such a name. `section` is the value of `services`.
pub(super) fn check(services: &[Service], section: &Node, findings: &mut Findings) {
    let mut owners = BTreeMap::new();
    for service in services {
        for alias in service.aliases.iter().chain([&service.name]) {
            owners.insert(alias.to_ascii_lowercase(), service);
        }
    }
    for service in services {
        owners.remove(service.definition.name.as_str());
    }

    for user in services {
        for UsedText { place, key, text } in texts_of(user) {
            for host in hosts_in(key, text) {
                let Some(owner) = owners.get(&host.to_ascii_lowercase()) else {
                    continue;
                };
                let settings = &user.definition.container;
                if settings.hostname.as_deref() == Some(host) || settings.hosts.contains_key(host) {
                    continue;
                }
                let node = section.get(&user.name).unwrap_or(section);
                let node = node
                    .get("environment")
                    .and_then(|all| all.get(key))
                    .unwrap_or(node);
                findings.refuse(node.finding(format!(
                    "{place} reaches the service {} by a name that only Docker knows: write {}",
                    quoted(&owner.name),
                    owner.definition.name
                )));
            }
        }
    }
}

/// A text that the workload of a service gets.
struct UsedText<'a> {
    /// Description for a message.
    place: String,
    /// Name of the variable, or the argument before the text.
    key: &'a str,
    text: &'a str,
}

fn texts_of(service: &Service) -> Vec<UsedText<'_>> {
    let settings = &service.definition.container;
    let mut texts = Vec::new();
    for (key, text) in &settings.env {
        let place = format!("the variable {}", quoted(key));
        texts.push(UsedText { place, key, text });
    }

    let mut key = "";
    for text in settings
        .entrypoint
        .iter()
        .chain(&settings.command)
        .flatten()
    {
        let place = "the command".to_owned();
        texts.push(UsedText { place, key, text });
        key = text;
    }

    for (path, text) in &service.definition.first_boot.inline_files {
        let place = format!("the file {path}");
        texts.push(UsedText {
            place,
            key: "",
            text,
        });
    }
    texts
}

fn is_of_name(character: char) -> bool {
    character.is_ascii_alphanumeric() || "._-".contains(character)
}

/// Returns the words of a text that stand where a host stands: in a URL, before a port, or as the value of a host.
fn hosts_in<'a>(key: &str, text: &'a str) -> Vec<&'a str> {
    let key = key.to_ascii_uppercase();
    if text.chars().all(is_of_name) && HOST_WORDS.iter().any(|word| key.contains(word)) {
        return vec![text];
    }

    let mut hosts = Vec::new();
    let mut rest = text;
    while let Some(start) = rest.find(is_of_name) {
        let (before, from_word) = rest.split_at(start);
        let end = from_word.find(|c| !is_of_name(c));
        let (word, after) = from_word.split_at(end.unwrap_or(from_word.len()));
        rest = after;

        let has_port = after
            .strip_prefix(':')
            .is_some_and(|port| port.starts_with(|c: char| c.is_ascii_digit()));
        let is_in_url = before.ends_with("://") || before.ends_with('@');
        // In `postgres://shop:1234@db`, `shop` is the user.
        let is_login = after
            .chars()
            .take(LOGIN_CHARS_MAX)
            .take_while(|c| *c != '/' && !c.is_whitespace())
            .any(|c| c == '@');
        if (has_port || is_in_url) && !is_login {
            hosts.push(word);
        }
    }
    hosts
}
