//! Finds the ids of the workload's user in the image's own `/etc/passwd` and `/etc/group`, by the rules of Docker.

use blixard_images::ImageError;

use crate::unusable;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct User {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) further_gids: Vec<u32>,
    pub(crate) home: String,
}

/// Line of `/etc/passwd`.
struct Account<'a> {
    name: &'a str,
    uid: Option<u32>,
    gid: Option<u32>,
    home: &'a str,
}

/// Line of `/etc/group`.
struct Group<'a> {
    name: &'a str,
    gid: Option<u32>,
    members: Vec<&'a str>,
}

impl<'a> Account<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let [name, _, uid, gid, _, home, ..] = fields(line)[..] else {
            return None;
        };
        Some(Self {
            name,
            uid: uid.parse().ok(),
            gid: gid.parse().ok(),
            home,
        })
    }
}

impl<'a> Group<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let (name, gid, members) = match fields(line)[..] {
            [name, _, gid] => (name, gid, Vec::new()),
            [name, _, gid, members, ..] => (name, gid, members.split(',').collect()),
            _ => return None,
        };
        Some(Self {
            name,
            gid: gid.parse().ok(),
            members,
        })
    }
}

fn fields(line: &str) -> Vec<&str> {
    line.trim().split(':').collect()
}

fn unknown(name: &str, file: &str) -> ImageError {
    unusable(format!("it runs as {name:?}, which its /etc/{file} lacks"))
}

/// Resolves `USER` or `USER:GROUP`. A number needs no line in the files, and a name does.
pub(crate) fn resolve(text: &str, passwd: &str, groups: &str) -> Result<User, ImageError> {
    let (user, group) = text.split_once(':').unwrap_or((text, ""));
    let user = if user.is_empty() { "0" } else { user };
    let number = user.parse::<u32>().ok();

    let mut accounts = passwd.lines().filter_map(Account::parse);
    let account = accounts.find(|account| match number {
        Some(_) => account.uid == number,
        None => account.name == user,
    });
    let mut found = match &account {
        Some(account) => User {
            uid: account.uid.ok_or_else(|| unknown(user, "passwd"))?,
            gid: account.gid.unwrap_or(0),
            further_gids: Vec::new(),
            home: account.home.to_owned(),
        },
        None => User {
            uid: number.ok_or_else(|| unknown(user, "passwd"))?,
            gid: 0,
            further_gids: Vec::new(),
            home: "/".to_owned(),
        },
    };

    let mut groups = groups.lines().filter_map(Group::parse);
    if !group.is_empty() {
        // With an explicit group, the user gets no further groups.
        found.gid = match group.parse() {
            Ok(gid) => gid,
            Err(_) => groups
                .find(|listed| listed.name == group)
                .and_then(|listed| listed.gid)
                .ok_or_else(|| unknown(group, "group"))?,
        };
    } else if let Some(account) = account {
        found.further_gids = groups
            .filter(|listed| listed.members.contains(&account.name))
            .filter_map(|listed| listed.gid)
            .collect();
    }
    Ok(found)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const PASSWD: &str = "root:x:0:0::/root:/bin/sh\r\nbroken\napp:x:70:71::/srv:/bin/false\n";
    const GROUPS: &str = "app:x:71:\ntls:x:101:web,app\nother:x:102:apple\n";

    #[test]
    fn users_get_the_ids_that_docker_gives_them() {
        for (text, expected) in [
            ("", "0 0 [] /root"),
            ("app", "70 71 [101] /srv"),
            ("70", "70 71 [101] /srv"),
            ("app:other", "70 102 [] /srv"),
            ("1000", "1000 0 [] /"),
            ("1000:5", "1000 5 [] /"),
        ] {
            let user = resolve(text, PASSWD, GROUPS).unwrap();
            assert_eq!(
                format!(
                    "{} {} {:?} {}",
                    user.uid, user.gid, user.further_gids, user.home
                ),
                expected
            );
        }
    }

    #[test]
    fn an_unknown_name_never_becomes_root() {
        for (text, file) in [
            ("web", "/etc/passwd"),
            ("-1", "/etc/passwd"),
            ("app:web", "/etc/group"),
        ] {
            let error = resolve(text, PASSWD, GROUPS).unwrap_err().to_string();
            assert!(error.contains(file), "{error}");
        }
    }
}
