//! Layers as builders write them, and as attackers would.
#![allow(clippy::unwrap_used)]

use tar::{EntryType, Header};

use super::*;

/// Returns an entry. A line is `folder/`, `file=content`, `link->target` or `hard link==target`.
fn entry(line: &str) -> Vec<u8> {
    let (path, kind, rest) = [
        ("->", EntryType::Symlink),
        ("==", EntryType::Link),
        ("=", EntryType::Regular),
    ]
    .into_iter()
    .find_map(|(mark, kind)| line.split_once(mark).map(|(path, rest)| (path, kind, rest)))
    .unwrap_or((line, EntryType::Directory, ""));
    if kind == EntryType::Regular {
        return raw_entry(path, kind, "", rest.len() as u64, rest.as_bytes());
    }
    raw_entry(path, kind, rest, 0, b"")
}

fn raw_entry(path: &str, kind: EntryType, target: &str, size: u64, content: &[u8]) -> Vec<u8> {
    let mut header = Header::new_gnu();
    // The setters refuse the paths that these tests are about.
    header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
    header.as_old_mut().linkname[..target.len()].copy_from_slice(target.as_bytes());
    header.set_entry_type(kind);
    header.set_mode(0o644);
    header.set_size(size);
    header.set_cksum();
    let mut bytes = [header.as_bytes(), content].concat();
    bytes.resize(bytes.len().next_multiple_of(512), 0);
    bytes
}

fn archive(lines: &str) -> Vec<u8> {
    lines.split(' ').flat_map(entry).collect()
}

struct Merged {
    tree: Tree,
    spool: Spool,
}

impl Merged {
    fn of(archives: &[Vec<u8>]) -> anyhow::Result<Self> {
        let mut tree = Tree::default();
        let mut spool = Spool::create(&std::env::temp_dir())?;
        for archive in archives {
            apply_verified(&archive[..], &Digest::of(archive), &mut tree, &mut spool)?;
        }
        Ok(Self { tree, spool })
    }

    /// Describes the tree in the form of [`entry`].
    fn lines(&self) -> String {
        let mut paths = std::collections::BTreeMap::from([(tree::ROOT, String::new())]);
        let mut lines = Vec::new();
        for step in self.tree.walk() {
            let path = format!("{}{}", paths[&step.parent], step.name);
            let line = match (&step.inode.kind, paths.get(&step.id)) {
                (_, Some(first)) => format!("{path}=={}", first.trim_end_matches('/')),
                (Kind::File(extent), _) => format!(
                    "{path}={}",
                    io::read_to_string(self.spool.read(*extent)).unwrap()
                ),
                (Kind::Link(target), _) => format!("{path}->{target}"),
                _ => format!("{path}/"),
            };
            lines.push(line);
            paths.entry(step.id).or_insert(path + "/");
        }
        lines.join(" ")
    }
}

#[track_caller]
fn check(layers: &[&str], expected: &str) {
    let archives = Vec::from_iter(layers.iter().map(|layer| archive(layer)));
    assert_eq!(Merged::of(&archives).unwrap().lines(), expected);
}

#[track_caller]
fn check_refused(archive: Vec<u8>, reason: &str) {
    let error = Merged::of(&[archive]).err().unwrap();
    assert!(format!("{error:#}").contains(reason), "{error:#}");
    assert_eq!(
        ImageError::find_in(&error).unwrap().code,
        ErrorCode::Conflict
    );
}

#[test]
fn whiteouts_remove_only_files_of_lower_layers() {
    check(&["a/b=1 a/c=2", "a/.wh.b="], "a/ a/c=2");
    check(&["a/b=1", "a/c=2 .wh.a="], "a/ a/c=2");
    check(
        &["a/b/c=1 d=2", "a/b/e=3 a/.wh..wh..opq="],
        "a/ a/b/ a/b/e=3 d=2",
    );
    check(
        &["a=1", ".wh..wh.plnk/ .wh..wh.plnk/7= .wh.missing= b/.wh.c="],
        "a=1",
    );
}

#[test]
fn a_whiteout_does_not_follow_the_link_that_its_layer_replaces() {
    check(&["a->b b/c=1", "a/ a/.wh..wh..opq="], "a/ b/ b/c=1");
}

#[test]
fn a_later_entry_replaces_all_but_the_content_of_a_folder() {
    check(&["a/b=1 c=2 d/e=3", "a/ c/ d=4"], "a/ a/b=1 c/ d=4");
    check(&["a=1 b==a c==./b", "a=2"], "a=2 b=1 c==b");
}

#[test]
fn no_path_leads_out_of_the_tree() {
    check(&["../../a=1 /b=2"], "a=1 b=2");
    check(&["up->../../.. up/etc/a=1"], "etc/ etc/a=1 up->../../..");
    check(&["a/root->/ a/root/b=1"], "a/ a/root->/ b=1");
    check(
        &["bin->usr/bin", "bin/a=1"],
        "bin->usr/bin usr/ usr/bin/ usr/bin/a=1",
    );
    check_refused(archive("a==../../etc/passwd"), "no file");
}

#[test]
fn loops_and_impossible_trees_are_refused() {
    check_refused(archive("a->b b->a a/c=1"), "form a loop");
    check_refused(archive("a/ a/b==a"), "no file");
    check_refused(archive("a=1 a/b=2"), "below another file");
    check_refused(archive(".=1"), "root is no folder");
}

#[test]
fn sizes_are_refused_before_their_content_is_read() {
    check_refused(
        raw_entry("a", EntryType::Regular, "", 1 << 40, b""),
        "more than 64 GiB",
    );
    check_refused(
        raw_entry("a", EntryType::XHeader, "", 1 << 30, b""),
        "headers of a file have more than",
    );
    check_refused(
        raw_entry("a", EntryType::XHeader, "", 0, b"").repeat(9),
        "extended headers",
    );
    check_refused(
        [archive("a=1"), vec![0; 17 << 20]].concat(),
        "other data follows",
    );
}

#[test]
fn an_archive_may_lack_its_padding_but_no_content() {
    let whole = archive("a=123");
    assert_eq!(
        Merged::of(&[whole[..515].to_vec()]).unwrap().lines(),
        "a=123"
    );
    check_refused(whole[..514].to_vec(), "ends within a file");
    check_refused(whole[..100].to_vec(), "ends within a header");
}

#[test]
fn extended_headers_keep_binary_attributes_and_exact_times() {
    let records = b"28 SCHILY.xattr.user.a=\n\0=\n\n14 mtime=7.25\n15 uid=3000000\n10 path=b\n";
    let header = raw_entry("x", EntryType::XHeader, "", records.len() as u64, records);
    let tree = Merged::of(&[[header, entry("a=1")].concat()]).unwrap().tree;
    let metadata = &tree.inode(tree.find("b").unwrap()).metadata;
    assert_eq!(metadata.attributes["user.a"], b"\n\0=\n");
    assert_eq!(
        (metadata.mtime, metadata.uid),
        ((7, 250_000_000), 3_000_000)
    );
}

#[test]
fn an_archive_must_have_the_digest_in_the_settings() {
    let Merged {
        mut tree,
        mut spool,
    } = Merged::of(&[]).unwrap();
    let error = apply_verified(
        &archive("a=1")[..],
        &Digest::of(&archive("a=2")),
        &mut tree,
        &mut spool,
    )
    .unwrap_err();
    assert_eq!(
        ImageError::find_in(&error).unwrap().code,
        ErrorCode::Damaged
    );
}
