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

/// Returns the fields of each line that has at least this many.
fn records(text: &str, fields_min: usize) -> impl Iterator<Item = Vec<&str>> {
    let split = text
        .lines()
        .map(|line| Vec::from_iter(line.trim().split(':')));
    split.filter(move |fields| fields.len() >= fields_min)
}

/// Resolves `USER` or `USER:GROUP`. A number needs no line in the files, and a name does.
pub(crate) fn resolve(text: &str, passwd: &str, groups: &str) -> Result<User, ImageError> {
    let (user, group) = text.split_once(':').unwrap_or((text, ""));
    let user = if user.is_empty() { "0" } else { user };
    let unknown =
        |name: &str, file| unusable(format!("it runs as {name:?}, which its /etc/{file} lacks"));
    let number = user.parse::<u32>().ok();

    let account = records(passwd, 6).find(|it| match number {
        Some(number) => it[2].parse() == Ok(number),
        None => it[0] == user,
    });
    let field = |index: usize| account.as_ref().map(|it| it[index]);
    let id = |index| field(index).and_then(|it| it.parse().ok());
    let mut found = User {
        uid: number.or(id(2)).ok_or_else(|| unknown(user, "passwd"))?,
        gid: id(3).unwrap_or(0),
        further_gids: Vec::new(),
        home: field(5).unwrap_or("/").to_owned(),
    };

    if !group.is_empty() {
        // An explicit group is the only one.
        let named = || {
            records(groups, 3).find(|it| it[0] == group)?[2]
                .parse()
                .ok()
        };
        found.gid = group
            .parse()
            .ok()
            .or_else(named)
            .ok_or_else(|| unknown(group, "group"))?;
    } else if let Some(name) = field(0) {
        let own = records(groups, 4).filter(|it| it[3].split(',').any(|member| member == name));
        found.further_gids = own.filter_map(|it| it[2].parse().ok()).collect();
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
            let it = resolve(text, PASSWD, GROUPS).unwrap();
            assert_eq!(
                format!("{} {} {:?} {}", it.uid, it.gid, it.further_gids, it.home),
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
