//! Paths on the command line of `vm cp`: on this host or in a guest, and with patterns.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use anyhow::bail;

use super::super::Destination;
use super::files::Files;
use crate::failure::Failure;

/// Advice for a local path that looks like one in a VM.
pub(super) const COLON_HINT: &str = "write a local path with a colon as ./PATH";

/// A path of the command line.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Place {
    /// The guest that has the path, or `None` for this host.
    pub(super) guest: Option<Destination>,
    pub(super) path: PathBuf,
}

impl Place {
    fn parse(word: &OsStr) -> anyhow::Result<Self> {
        let bytes = word.as_bytes();
        // As in scp, a colon before the first slash ends the name of a guest.
        let colon = bytes
            .iter()
            .position(|byte| b":/".contains(byte))
            .filter(|at| *at > 0 && bytes[*at] == b':');
        let Some(colon) = colon else {
            return Ok(Self {
                guest: None,
                path: word.into(),
            });
        };
        let guest = String::from_utf8_lossy(&bytes[..colon]).parse();
        let guest = guest.map_err(|error| {
            Failure::usage(format!("{}: {error}", word.display())).next_step(COLON_HINT)
        })?;

        // The server begins in the home folder.
        let path = match &bytes[colon + 1..] {
            b"" | b"~" => b".".to_vec(),
            [b'~', b'/', rest @ ..] => [b"./", rest].concat(),
            path => path.to_vec(),
        };
        Ok(Self {
            guest: Some(guest),
            path: OsStr::from_bytes(&path).into(),
        })
    }
}

/// Returns the sources and the target. A word with a colon that names an existing local file counts as local, provided
/// that another word can only be a path in a VM.
pub(super) fn parse(
    words: &[OsString],
    exists: impl Fn(&Path) -> bool,
) -> anyhow::Result<(Vec<Place>, Place)> {
    let is_only_remote = |word: &OsString| {
        !exists(word.as_ref()) && Place::parse(word).is_ok_and(|place| place.guest.is_some())
    };
    let prefers_local = words.iter().any(is_only_remote);
    let place = |word: &OsString| match prefers_local && exists(word.as_ref()) {
        true => Ok(Place {
            guest: None,
            path: word.into(),
        }),
        false => Place::parse(word),
    };

    let mut locations = words
        .iter()
        .map(place)
        .collect::<anyhow::Result<Vec<_>>>()?;
    let target = locations.pop().expect("clap requires two paths");
    if target.guest.is_none()
        && let Some(local) = locations.iter().find(|source| source.guest.is_none())
    {
        let message = format!(
            "neither {} nor {} is in a VM",
            local.path.display(),
            target.path.display()
        );
        bail!(
            Failure::usage(message)
                .next_step("write a path in a VM as NAME:PATH, as in web:/var/www")
        );
    }
    Ok((locations, target))
}

/// Returns the last component of a path, or `None` if the path names the content of a folder, as `site/.` does.
pub(super) fn name(path: &Path) -> Option<&OsStr> {
    let last = path
        .as_os_str()
        .as_bytes()
        .rsplit(|byte| *byte == b'/')
        .find(|part| !part.is_empty())?;
    (last != b"." && last != b"..").then(|| OsStr::from_bytes(last))
}

/// Returns the paths that match a pattern, as a shell finds them.
pub(super) async fn expand(files: Files<'_>, pattern: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = vec![PathBuf::new()];
    for part in pattern {
        let characters = |name: &OsStr| name.to_string_lossy().chars().collect::<Vec<_>>();
        let pattern = characters(part);
        let mut found = Vec::new();
        if !pattern.iter().any(|character| "*?[\\".contains(*character)) {
            paths.iter_mut().for_each(|path| path.push(part));
            continue;
        }

        for folder in paths {
            let entries = match files.list(&Path::new(".").join(&folder)).await {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                entries => entries?,
            };
            let is_visible =
                |name: &Path| pattern[0] == '.' || !name.as_os_str().as_bytes().starts_with(b".");
            let names = entries
                .into_iter()
                .map(|(name, _)| name)
                .filter(|name| is_visible(name));
            found.extend(
                names
                    .filter(|name| matches(&pattern, &characters(name.as_ref())))
                    .map(|name| folder.join(name)),
            );
        }
        paths = found;
    }
    paths.sort();
    Ok(paths)
}

/// Returns true if a name matches a pattern with `*`, `?`, `[a-z]`, `[!a-z]` and `\`.
fn matches(pattern: &[char], name: &[char]) -> bool {
    let mut rest = pattern;
    let mut at = 0;
    // After a mismatch, the last `*` takes one more character.
    let mut last_star = None;
    loop {
        if let ['*', after @ ..] = rest {
            rest = after;
            last_star = Some((after, at));
        } else if rest.is_empty() && at == name.len() {
            return true;
        } else if let Some(after) = name
            .get(at)
            .and_then(|character| match_one(rest, *character))
        {
            rest = after;
            at += 1;
        } else if let Some((after, start)) = last_star.filter(|(_, start)| *start < name.len()) {
            rest = after;
            at = start + 1;
            last_star = Some((after, start + 1));
        } else {
            return false;
        }
    }
}

/// Returns the rest of a pattern whose beginning matches a character.
fn match_one(pattern: &[char], character: char) -> Option<&[char]> {
    if let ['[', class @ ..] = pattern {
        let is_negated = matches!(class.first(), Some('!' | '^'));
        let class = &class[usize::from(is_negated)..];
        if let Some(end) = class.iter().skip(1).position(|known| *known == ']') {
            let members = &class[..=end];
            let after = &class[end + 2..];
            let in_range = members
                .windows(3)
                .any(|range| range[1] == '-' && (range[0]..=range[2]).contains(&character));
            let is_listed = |(at, member): (usize, &char)| {
                *member == character && (character != '-' || at == 0 || at == end)
            };
            return ((in_range || members.iter().enumerate().any(is_listed)) != is_negated)
                .then_some(after);
        }
    }
    match pattern {
        ['?', after @ ..] => Some(after),
        ['\\', known, after @ ..] | [known, after @ ..] => (*known == character).then_some(after),
        [] => None,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn an_existing_file_with_a_colon_is_local() {
        let guests = |words: &[&str]| {
            let words: Vec<OsString> = words.iter().map(OsString::from).collect();
            let exists = |path: &Path| {
                ["backup-12:30.tar", "At 12:30", "web:"].contains(&path.to_str().unwrap())
            };
            let (sources, target) = parse(&words, exists).ok()?;
            Some(
                sources
                    .iter()
                    .chain([&target])
                    .map(|place| place.guest.is_some())
                    .collect::<Vec<_>>(),
            )
        };
        assert_eq!(
            guests(&["backup-12:30.tar", "At 12:30", "web:/srv"]).unwrap(),
            [false, false, true]
        );
        assert_eq!(guests(&["db:/a", "web:/srv"]).unwrap(), [true, true]);
        assert_eq!(guests(&["./a:b", "web:"]).unwrap(), [false, true]);
        assert_eq!(
            [guests(&["a", "b"]), guests(&["At 13:00", "web:/srv"])],
            [None, None]
        );
    }

    #[test]
    fn patterns_match_as_in_a_shell() {
        let check = |pattern: &str, name: &str| {
            matches(
                &Vec::from_iter(pattern.chars()),
                &Vec::from_iter(name.chars()),
            )
        };
        let matching = [
            ("*.log", "a.b.log"),
            ("a*b*", "ab"),
            ("?", "ü"),
            ("[a-c]x", "bx"),
            ("[!a]", "-"),
            ("[]]", "]"),
        ];
        for (pattern, name) in matching.into_iter().chain([("a\\ b", "a b"), ("[", "[")]) {
            assert!(check(pattern, name), "{pattern} {name}");
        }
        for (pattern, name) in [
            ("*.log", "a.log.1"),
            ("?", ""),
            ("[a-c]", "-"),
            ("[!a]", "a"),
            ("\\*", "a"),
        ] {
            assert!(!check(pattern, name), "{pattern} {name}");
        }
    }
}
