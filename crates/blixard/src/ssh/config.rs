//! `blixard ssh-config`: the configuration with which plain ssh reaches all guests.
//!
//! ssh takes the first value that it finds for an option. A section at the end of a file would lose against `Host *`. So
//! when the output is appended to a file, the section moves before the general settings there.

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use blixard_api::ssh;
use blixard_transport::write_private;
use nix::fcntl::{FcntlArg, OFlag, fcntl};

use super::arguments::DOMAIN;
use super::command::quoted;
use super::login;
use crate::support::connect::NodeAddress;
use crate::support::output;

/// Options for every connection to a guest.
pub(super) const HOST_OPTIONS: [&str; 4] = [
    "StrictHostKeyChecking no",
    "UserKnownHostsFile /dev/null",
    "GlobalKnownHostsFile /dev/null",
    "LogLevel ERROR",
];
/// Options that undo general settings with which no guest could be reached.
const OVERRIDES: [&str; 5] = [
    "HostName %h",
    "Port 22",
    "CanonicalizeHostname no",
    "ProxyUseFdpass no",
    "ControlPath none",
];
/// The same for the login with a certificate. Newer versions of ssh still know the old name of the last option.
const ROOT_OVERRIDES: [&str; 3] = [
    "PubkeyAuthentication yes",
    "PreferredAuthentications publickey,keyboard-interactive,password",
    "PubkeyAcceptedKeyTypes +ecdsa-sha2-nistp256-cert-v01@openssh.com",
];
/// Time for a guest to boot, when plain ssh connects.
const BOOT_TIME: Duration = Duration::from_secs(300);
/// Beginning of the first line of the section, and its last line, in all releases.
const FIRST_LINE: &str = "# Guests of Blixard";
const LAST_LINE: &str = "Match all";

/// Prints the configuration.
pub(crate) fn print(node: &NodeAddress) -> anyhow::Result<()> {
    let section = section(node)?;
    let earlier = appended_file();
    // If the output is appended to a file, this also reserves the disk space for rewriting that file below.
    output::print(format!("\n{section}").as_bytes())?;

    let Some((file, path, earlier)) = earlier else {
        return Ok(());
    };
    let content = with_section(&earlier, &section);
    let moved = file
        .write_all_at(content.as_bytes(), 0)
        .and_then(|()| file.set_len(content.len() as u64));
    moved
        .and_then(|()| file.sync_all())
        .with_context(|| format!("write {}", path.display()))?;
    output::note(&format!(
        "the section for *{DOMAIN} stands before the general settings in {}, because ssh takes the first value of an \
         option; write your settings for a guest above it",
        path.display()
    ));
    Ok(())
}

/// Writes the configuration to a file of its own, for `ssh -F`. Returns its path, quoted for a shell.
pub(crate) fn write(node: &NodeAddress) -> anyhow::Result<String> {
    let path = login::folder(node)?.join("config");
    write_private(&path, section(node)?.as_bytes())?;
    Ok(quoted(&path.to_string_lossy()))
}

fn section(node: &NodeAddress) -> anyhow::Result<String> {
    let own = own_command(node)?;
    let folder = login::folder(node)?;
    let user = ssh::USER;
    let indented = |own: Vec<String>, fixed: &[&str]| -> String {
        own.iter()
            .map(String::as_str)
            .chain(fixed.iter().copied())
            .map(|option| format!("    {option}\n"))
            .collect()
    };

    let all = vec![
        format!("User {user}"),
        format!(
            "ProxyCommand {own} vm ssh-proxy --timeout {}s %h",
            BOOT_TIME.as_secs()
        ),
        // Longer than the proxy command's own limit, so that the proxy command ends first and prints the reason.
        format!("ConnectTimeout {}", 2 * BOOT_TIME.as_secs()),
    ];
    let all = indented(all, &[&HOST_OPTIONS[..], &OVERRIDES].concat());
    let root = indented(login::root_options(&folder)?, &ROOT_OVERRIDES);
    let folder = quoted(&folder.to_string_lossy()).replace('%', "%%");
    Ok(format!(
        "{FIRST_LINE}, as in `ssh web{DOMAIN}`. Keep this section before `Host *`.\nHost *{DOMAIN}\n{all}\
         Match host *{DOMAIN} user {user} exec \"{own} vm ssh-login --folder {folder} %h\"\n{root}{LAST_LINE}\n"
    ))
}

/// Returns this program with the flags that select the nodes, as a command in the configuration.
///
/// An upgrade may move the program, and editors may run ssh with another `PATH`. So the command looks for it in its
/// present folder first, and then in `PATH`.
fn own_command(node: &NodeAddress) -> anyhow::Result<String> {
    let program = lasting_path().context("find this program")?;
    let folder = program.parent().unwrap_or(Path::new("/"));
    let name = program.file_name().unwrap_or_default();
    let words = [folder.as_os_str(), name].map(|word| word.to_string_lossy().into_owned());
    let words: Vec<String> = words
        .into_iter()
        .chain(node.flags())
        .map(|word| quoted(&word))
        .collect();
    let words = words.join(" ").replace('%', "%%");
    ensure!(
        !words.contains(['"', '\n']),
        "ssh cannot run {words}: its configuration allows no such characters"
    );
    Ok(format!(
        "/bin/sh -fc 'IFS=; PATH=$0:$PATH; exec $@' {words}"
    ))
}

/// Returns the path by which the user started this program. It may be a link that upgrades keep up to date.
fn lasting_path() -> std::io::Result<PathBuf> {
    let real = std::env::current_exe()?;
    let typed = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    let path = std::env::var_os("PATH").filter(|_| typed.components().count() == 1);
    let mut candidates = std::env::split_paths(path.as_deref().unwrap_or(OsStr::new(".")))
        .map(|dir| dir.join(&typed));
    let found = candidates.find(|candidate| {
        candidate
            .canonicalize()
            .is_ok_and(|resolved| resolved == real)
    });
    found.map_or(Ok(real), std::path::absolute)
}

fn path_of_output() -> Option<PathBuf> {
    #[cfg(target_os = "linux")]
    return std::fs::read_link("/proc/self/fd/1").ok();
    #[cfg(not(target_os = "linux"))]
    Some(
        rustix::fs::getpath(std::io::stdout())
            .ok()?
            .into_string()
            .ok()?
            .into(),
    )
}

/// Returns the file to which standard output appends, with its path and content, if it has settings.
fn appended_file() -> Option<(File, PathBuf, String)> {
    let output = &path_of_output()?;
    let flags = OFlag::from_bits_truncate(fcntl(std::io::stdout(), FcntlArg::F_GETFL).ok()?);
    if !flags.contains(OFlag::O_APPEND) || !output.is_file() {
        return None;
    }
    let content = std::fs::read(output)
        .ok()
        .filter(|content| !content.trim_ascii().is_empty())?;
    // Bytes that are no UTF-8 could not be written back.
    Some((
        File::options().write(true).open(output).ok()?,
        output.clone(),
        String::from_utf8(content).ok()?,
    ))
}

/// Returns a configuration with the section before its first general setting, and without earlier such sections.
fn with_section(configuration: &str, section: &str) -> String {
    let mut lines: Vec<&str> = configuration.split_inclusive('\n').collect();
    while let Some(earlier) = earlier_section(&lines) {
        lines.drain(earlier);
    }

    let mut at = lines.len();
    let mut is_in_section = false;
    for (number, line) in lines.iter().enumerate() {
        let mut words = line
            .split([' ', '\t', '=', '"', '\r', '\n'])
            .filter(|word| !word.is_empty());
        let Some(keyword) = words.next().filter(|word| !word.starts_with('#')) else {
            continue;
        };
        let is_general = match keyword.to_ascii_lowercase().as_str() {
            "host" => words.any(|pattern| pattern.ends_with('*')),
            "match" => !line.contains(DOMAIN),
            _ => !is_in_section,
        };
        if is_general {
            // Comments belong to the line below them.
            at = number
                - lines[..number]
                    .iter()
                    .rev()
                    .take_while(|line| line.starts_with('#'))
                    .count();
            break;
        }
        is_in_section = true;
    }

    let before = lines[..at].concat();
    let after = lines[at..].concat();
    let parts = [
        before.trim_end(),
        section.trim_end(),
        after.trim_matches('\n'),
    ];
    parts
        .into_iter()
        .filter(|part| !part.is_empty())
        .collect::<Vec<_>>()
        .join("\n\n")
        + "\n"
}

/// Finds a section that this command has printed earlier. If the user has added lines to a section, it is not returned,
/// and so stays in the file.
fn earlier_section(lines: &[&str]) -> Option<std::ops::RangeInclusive<usize>> {
    let printed = [
        "Host *.blixard",
        "Match host *.blixard",
        "User root",
        "ProxyCommand",
        "ConnectTimeout",
        "IdentityFile",
    ];
    let printed = [
        &printed[..],
        &["CertificateFile", "IdentitiesOnly"],
        &HOST_OPTIONS,
        &OVERRIDES,
        &ROOT_OVERRIDES,
    ]
    .concat();
    let is_printed = |line: &&&str| {
        printed
            .iter()
            .any(|start| line.trim_start().starts_with(start))
    };
    (0..lines.len())
        .filter(|first| lines[*first].starts_with(FIRST_LINE))
        .find_map(|first| {
            let last = first + 1 + lines[first + 1..].iter().take_while(is_printed).count();
            (lines.get(last)?.trim_end() == LAST_LINE).then_some(first..=last)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECTION: &str = "# Guests of Blixard.\nHost *.blixard\n    User root\nMatch all\n";

    #[track_caller]
    fn check(configuration: &str, expected: &str) {
        let expected = expected.replace("SECTION\n", SECTION);
        assert_eq!(
            with_section(&configuration.replace("SECTION\n", SECTION), SECTION),
            expected
        );
        assert_eq!(
            with_section(&expected, SECTION),
            expected,
            "a second run changes nothing"
        );
    }

    #[test]
    fn the_section_stands_after_settings_for_single_hosts_and_before_general_ones() {
        check("Host a\n User x", "Host a\n User x\n\nSECTION\n");
        check("User ada\nHost a\n", "SECTION\n\nUser ada\nHost a\n");
        check("Include conf.d/*\n", "SECTION\n\nInclude conf.d/*\n");
        check(
            "Host db.blixard\n User x\n# All\nhost=* !a\n User ada\n\nSECTION\n",
            "Host db.blixard\n User x\n\nSECTION\n\n# All\nhost=* !a\n User ada\n",
        );
    }

    #[test]
    fn a_section_with_lines_of_the_user_stays() {
        let edited = SECTION.replace("Match", "    ForwardAgent yes\nMatch");
        assert!(with_section(&edited, SECTION).contains("ForwardAgent yes"));
    }
}
