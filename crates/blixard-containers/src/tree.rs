//! A file system in memory, without the content of its files.
//!
//! Its root is also the root for each link and each `..`, so no path leads out of it. No function here calls itself,
//! so a deep tree cannot overflow the stack.

use std::collections::BTreeMap;
use std::collections::btree_map::Iter;

use blixard_images::ImageError;
use mkext4::SpecialKind;

use crate::archive::Metadata;
use crate::spool::Extent;
use crate::unusable;

/// Most entries of all layers, and most bytes of their names and attributes. Together they limit the memory.
const ENTRIES_MAX: usize = 2_000_000;
const NAMES_MIB_MAX: usize = 256;
/// Most names that the search for one path may visit, including those in the targets of links.
const STEPS_MAX: usize = 512;

/// Number of an inode. A file with several names has one inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct InodeId(usize);

pub(crate) const ROOT: InodeId = InodeId(0);

pub(crate) struct Inode {
    pub(crate) metadata: Metadata,
    pub(crate) kind: Kind,
}

pub(crate) enum Kind {
    Folder(BTreeMap<String, InodeId>),
    File(Extent),
    Link(String),
    Special(SpecialKind),
}

pub(crate) struct Tree {
    /// All inodes, including those of removed or replaced files.
    inodes: Vec<Inode>,
    entries: usize,
    names_bytes: usize,
}

/// A name in a folder.
pub(crate) struct Step<'a> {
    pub(crate) parent: InodeId,
    pub(crate) name: &'a str,
    pub(crate) id: InodeId,
    pub(crate) inode: &'a Inode,
}

/// End of the search for a path.
struct Found {
    /// The last inode on the way that exists.
    id: InodeId,
    /// The names that are missing below it.
    missing: Vec<String>,
}

impl Kind {
    pub(crate) fn empty_folder() -> Self {
        Self::Folder(BTreeMap::new())
    }
}

impl Inode {
    /// Returns a folder that an archive uses without listing it.
    fn implied_folder() -> Self {
        Self {
            metadata: Metadata::with_mode(0o755),
            kind: Kind::empty_folder(),
        }
    }
}

impl Default for Tree {
    fn default() -> Self {
        Self {
            inodes: vec![Inode::implied_folder()],
            entries: 0,
            names_bytes: 0,
        }
    }
}

/// Splits the path of an entry. Like Docker, this removes `..` before it follows any link.
pub(crate) fn names_of(path: &str) -> Vec<&str> {
    let mut names = Vec::new();
    for name in path.split('/') {
        match name {
            "" | "." => {}
            ".." => drop(names.pop()),
            name => names.push(name),
        }
    }
    names
}

impl Tree {
    pub(crate) fn inode(&self, id: InodeId) -> &Inode {
        &self.inodes[id.0]
    }

    fn children(&self, id: InodeId) -> Option<&BTreeMap<String, InodeId>> {
        match &self.inode(id).kind {
            Kind::Folder(children) => Some(children),
            _ => None,
        }
    }

    fn children_mut(&mut self, id: InodeId) -> Option<&mut BTreeMap<String, InodeId>> {
        match &mut self.inodes[id.0].kind {
            Kind::Folder(children) => Some(children),
            _ => None,
        }
    }

    fn child(&self, folder: InodeId, name: &str) -> Option<InodeId> {
        self.children(folder)?.get(name).copied()
    }

    /// Counts an entry against the limits.
    pub(crate) fn count(&mut self, names_bytes: usize) -> Result<(), ImageError> {
        self.entries += 1;
        self.names_bytes += names_bytes;
        if self.entries > ENTRIES_MAX {
            return Err(unusable(format!("it has more than {ENTRIES_MAX} files")));
        }
        if self.names_bytes > NAMES_MIB_MAX << 20 {
            return Err(unusable(format!(
                "the names and attributes of its files have more than {NAMES_MIB_MAX} MiB"
            )));
        }
        Ok(())
    }

    /// Follows names and links as far as they exist.
    fn search<'a>(&'a self, names: &[&'a str]) -> Result<Found, ImageError> {
        let mut pending = Vec::from_iter(names.iter().rev().copied());
        let mut steps = pending.len();
        let mut way = vec![ROOT];
        let mut missing = Vec::new();
        while let Some(name) = pending.pop() {
            if steps > STEPS_MAX {
                return Err(unusable("a path is too deep, or its links form a loop"));
            }
            let here = way[way.len() - 1];
            match (name, self.child(here, name)) {
                ("" | ".", _) => {}
                ("..", _) if !missing.is_empty() => drop(missing.pop()),
                ("..", _) => way.truncate((way.len() - 1).max(1)),
                (_, Some(child)) if missing.is_empty() => match &self.inode(child).kind {
                    Kind::Link(target) => {
                        if target.starts_with('/') {
                            way.truncate(1);
                        }
                        steps += target.split('/').count();
                        pending.extend(target.rsplit('/'));
                    }
                    _ => way.push(child),
                },
                _ => missing.push(name.to_owned()),
            }
        }
        Ok(Found {
            id: way[way.len() - 1],
            missing,
        })
    }

    /// Returns the inode at a path, after all links.
    pub(crate) fn find(&self, path: &str) -> Option<InodeId> {
        let found = self.search(&names_of(path)).ok()?;
        found.missing.is_empty().then_some(found.id)
    }

    /// Returns the folder at a path, and creates the missing ones.
    fn make_folder(&mut self, names: &[&str]) -> Result<InodeId, ImageError> {
        let Found { mut id, missing } = self.search(names)?;
        for name in missing {
            self.count(name.len())?;
            let folder = self.push(Inode::implied_folder());
            self.set_child(id, &name, folder)?;
            id = folder;
        }
        Ok(id)
    }

    fn push(&mut self, inode: Inode) -> InodeId {
        self.inodes.push(inode);
        InodeId(self.inodes.len() - 1)
    }

    fn set_child(&mut self, folder: InodeId, name: &str, child: InodeId) -> Result<(), ImageError> {
        let children = self
            .children_mut(folder)
            .ok_or_else(|| unusable("a file is below another file"))?;
        children.insert(name.to_owned(), child);
        Ok(())
    }

    /// Adds a file, and replaces any file at that path. A folder that is added over a folder changes only the metadata:
    /// the content stays.
    pub(crate) fn add(&mut self, path: &str, inode: Inode) -> Result<(), ImageError> {
        let is_folder = matches!(inode.kind, Kind::Folder(_));
        let names = names_of(path);
        let Some((name, parents)) = names.split_last() else {
            if !is_folder {
                return Err(unusable("its root is no folder"));
            }
            self.inodes[ROOT.0].metadata = inode.metadata;
            return Ok(());
        };

        let folder = self.make_folder(parents)?;
        match self.child(folder, name) {
            Some(earlier) if is_folder && self.children(earlier).is_some() => {
                self.inodes[earlier.0].metadata = inode.metadata;
                Ok(())
            }
            _ => {
                let id = self.push(inode);
                self.set_child(folder, name, id)
            }
        }
    }

    /// Gives a file a further name.
    pub(crate) fn add_hard_link(&mut self, path: &str, target: &str) -> Result<(), ImageError> {
        let no_file = || unusable(format!("a hard link leads to {target:?}, which is no file"));
        let target_names = names_of(target);
        let (target_name, target_parents) = target_names.split_last().ok_or_else(no_file)?;
        let found = self.search(target_parents)?;
        let file = match self.child(found.id, target_name) {
            Some(file) if found.missing.is_empty() && self.children(file).is_none() => file,
            _ => return Err(no_file()),
        };

        let names = names_of(path);
        let (name, parents) = names
            .split_last()
            .ok_or_else(|| unusable("its root is no folder"))?;
        let folder = self.make_folder(parents)?;
        self.set_child(folder, name, file)
    }

    /// Returns the content of the folder of a whiteout. No link is followed: its layer may replace the link by a folder.
    fn folder_of_whiteout(&mut self, names: &[&str]) -> Option<&mut BTreeMap<String, InodeId>> {
        let folder = names
            .iter()
            .try_fold(ROOT, |folder, name| self.child(folder, name))?;
        self.children_mut(folder)
    }

    /// Removes a file or a whole folder, if it exists.
    pub(crate) fn remove(&mut self, folder: &[&str], name: &str) {
        if let Some(children) = self.folder_of_whiteout(folder) {
            children.remove(name);
        }
    }

    /// Removes the content of a folder, if it exists.
    pub(crate) fn empty(&mut self, folder: &[&str]) {
        if let Some(children) = self.folder_of_whiteout(folder) {
            children.clear();
        }
    }

    /// Returns all names in sorted order, each folder before its content.
    pub(crate) fn walk(&self) -> impl Iterator<Item = Step<'_>> {
        let open = |id| self.children(id).map(|children| (id, children.iter()));
        let mut folders: Vec<(InodeId, Iter<'_, String, InodeId>)> = Vec::from_iter(open(ROOT));
        std::iter::from_fn(move || {
            loop {
                let (parent, children) = folders.last_mut()?;
                let parent = *parent;
                let Some((name, &id)) = children.next() else {
                    folders.pop();
                    continue;
                };
                folders.extend(open(id));
                return Some(Step {
                    parent,
                    name,
                    id,
                    inode: self.inode(id),
                });
            }
        })
    }
}
