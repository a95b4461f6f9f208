//! Caches the state of running fake guests, so that a host with thousands of them does not read all their files at each
//! poll.
//!
//! Such a guest changes only when a driver is called. Several drivers may share the root folder, so the driver that
//! changes a guest appends the VM's id to one file. The other drivers read that file, and drop their cache entry.

use std::collections::HashMap;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::Path;

use crate::observed::{ObservedVm, VmState};

const CHANGES_FILE: &str = "changed-runs";

/// Guests that run and have no request to stop.
pub(super) struct SteadyRuns {
    /// Each VM, and whether it has a disk.
    runs: HashMap<String, (ObservedVm, bool)>,
    reader: File,
    writer: File,
}

impl SteadyRuns {
    pub(super) fn open(root: &Path) -> io::Result<Self> {
        let writer = OpenOptions::new()
            .create(true)
            .append(true)
            .open(root.join(CHANGES_FILE))?;
        Ok(Self {
            runs: HashMap::new(),
            reader: File::open(root.join(CHANGES_FILE))?,
            writer,
        })
    }

    /// Forgets the runs that other drivers have changed.
    pub(super) fn refresh(&mut self) {
        // Nearly every call finds nothing, which takes one system call.
        let mut first = [0];
        if self.reader.read(&mut first).is_ok_and(|bytes| bytes == 0) {
            return;
        }
        match io::read_to_string(first.chain(&self.reader)) {
            Ok(ids) if ids.ends_with('\n') => ids.lines().for_each(|vm| drop(self.runs.remove(vm))),
            _ => self.runs.clear(),
        }
    }

    pub(super) fn get(&self, vm: &str) -> Option<&(ObservedVm, bool)> {
        self.runs.get(vm)
    }

    pub(super) fn remember(&mut self, seen: &ObservedVm, has_disk: bool) {
        if matches!(&seen.state, VmState::Running(running) if !running.stopping) {
            self.runs.insert(seen.vm.clone(), (seen.clone(), has_disk));
        }
    }

    /// Makes all drivers read the files of a VM again. The caller has changed them.
    pub(super) fn forget(&mut self, vm: &str) {
        self.runs.remove(vm);
        // A full disk must not keep a guest from ending. Only drivers of other processes then miss the change.
        let _ = self.writer.write_all(format!("{vm}\n").as_bytes());
    }
}
