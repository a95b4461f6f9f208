//! Moves fake guests. They have no memory, so a migration is ready for its switchover at once.

use std::io;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use blixard_core::{Hypervisor, RunHardware};

use super::{FakeDriver, RUN_FILE, RunRecord, is_running, run_record};
use crate::folder::{ARRIVAL_FILE, Folder, now_ms, remove_file, write_record};
use crate::{
    Accelerator, Departure, ExitReason, GuestDescription, GuestError, Launch, LaunchError,
    Migrator, Place, migration,
};

impl FakeDriver {
    fn running(&self, vm: &str) -> Result<Folder, GuestError> {
        let seen = self.shared.observe(&mut self.shared.lock(), vm);
        self.shared
            .folder(vm)
            .filter(|_| seen.as_ref().is_some_and(is_running))
            .ok_or(GuestError::NotRunning)
    }
}

impl Migrator for FakeDriver {
    fn hypervisor(&self) -> io::Result<Hypervisor> {
        let mut hypervisor = Hypervisor::default();
        hypervisor.architecture = self.architecture;
        hypervisor.accelerator = Accelerator::Fake.to_string();
        Ok(hypervisor)
    }

    fn describe(&self, vm: &str) -> Result<(RunHardware, GuestDescription), GuestError> {
        let folder = self.running(vm)?;
        let mut hardware = RunHardware::default();
        hardware.accelerator = Accelerator::Fake.to_string();
        let since_ms = run_record(&folder)?.map(|record| record.since_ms);
        Ok((
            hardware,
            GuestDescription {
                since_ms,
                ..GuestDescription::read(&folder, Default::default())?
            },
        ))
    }

    fn send(&self, vm: &str, _: &GuestDescription) -> Result<UnixStream, GuestError> {
        self.running(vm).and(Ok(UnixStream::pair()?.0))
    }

    fn departure(&self, vm: &str) -> Result<Departure, GuestError> {
        self.running(vm).map(|_| Departure {
            is_paused: true,
            ..Departure::default()
        })
    }

    fn complete(&self, vm: &str) -> Result<Duration, GuestError> {
        self.running(vm).map(|_| Duration::ZERO)
    }

    fn stay(&self, _: &str, _: u64) -> Result<(), GuestError> {
        Ok(())
    }

    fn receive(
        &self,
        launch: &Launch,
        guest: &GuestDescription,
    ) -> Result<UnixStream, LaunchError> {
        let script = self.shared.script().unwrap_or_default();
        if let Some(detail) = script.launch_failures.get(&launch.name).cloned() {
            return Err(LaunchError::Hypervisor { detail });
        }

        let launch = &Launch {
            run: guest.run,
            restarts: guest.restarts,
            ..guest.adapt(launch)
        };
        let since_ms = guest.since_ms.unwrap_or_else(now_ms);
        let record = RunRecord {
            epoch: launch.epoch,
            run: launch.run,
            since_ms,
            stop: None,
            lazy: false,
        };
        let write = || {
            let folder = self.shared.root.stored(Place::Replicas, &launch.vm)?;
            folder
                .create()
                .and_then(|()| folder.clear_run())
                .and_then(|()| folder.write_launch(launch))?;
            std::fs::write(
                folder.path().join(ARRIVAL_FILE),
                launch.arrival.as_deref().unwrap_or_default(),
            )?;
            write_record(&folder.path().join(RUN_FILE), &record)?;
            Ok(UnixStream::pair()?.0)
        };
        write().map_err(|source| LaunchError::Prepare {
            doing: "prepare the folder of the replica".to_owned(),
            source,
        })
    }

    fn await_loaded(&self, _: &str) -> Result<(), GuestError> {
        Ok(())
    }

    fn take_over(&self, vm: &str, _: Option<(&str, &str)>) -> Result<bool, GuestError> {
        Ok(remove_file(&self.running(vm)?.path().join(ARRIVAL_FILE)).map(|_| true)?)
    }

    fn abandon(&self, vm: &str) -> io::Result<()> {
        let folder = self.shared.root.stored(Place::Replicas, vm)?;
        if folder.path().join(ARRIVAL_FILE).exists() {
            migration::clear_arrival(&folder, &self.shared.root.files)
        } else {
            Ok(())
        }
    }

    fn suspend(&self, vm: &str) -> Result<(), GuestError> {
        self.end_run(vm, ExitReason::Stopped)?
            .then_some(())
            .ok_or(GuestError::NotRunning)
    }

    fn discard_memory(&self, _: &str) -> io::Result<()> {
        Ok(())
    }

    fn unfinished(&self) -> io::Result<Vec<String>> {
        migration::unfinished(self.shared.root.path())
    }
}
