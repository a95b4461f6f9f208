//! The one trait that drivers had up to release 0.3.0. Each [`VmDriver`] implements it.
#![allow(deprecated, reason = "this module implements the deprecated trait")]

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use crate::driver::migrator::Migrator;
use crate::driver::{
    Capabilities, ConsoleError, DiskControl, GuestControl, GuestError, LaunchError, ListError,
    LogError, RemoveError, RunControl, SettleError, StopError, VmDriver,
};
use crate::guest::{GuestFacts, TunnelEnd};
use crate::launch::{Launch, Volume};
use crate::log::{LogChunk, LogPosition, LogSpan};
use crate::observed::{Halt, ObservedVm};
use crate::permit::LeaseTerms;
use crate::point::{GuestActivity, Piece, StoredDisk, Tracking};
use crate::released;
use crate::spec::PortForward;

/// Runs VMs on this host. [`VmDriver`] describes the methods.
#[deprecated(since = "0.4.0", note = "use `VmDriver`")]
#[allow(missing_docs)]
pub trait Driver: Send + Sync {
    fn start(&self, launch: &Launch) -> Result<(), LaunchError> {
        launch.validate()?;
        let (spec, equipment) = released::split(launch);
        self.launch_with(&spec, &equipment)
    }

    #[deprecated(since = "0.3.0", note = "use `start`")]
    fn launch(&self, spec: &released::LaunchSpec) -> Result<(), LaunchError>;

    #[deprecated(since = "0.3.0", note = "use `start`")]
    fn launch_with(
        &self,
        spec: &released::LaunchSpec,
        _equipment: &released::Equipment,
    ) -> Result<(), LaunchError> {
        self.launch(spec)
    }

    fn adjust(
        &self,
        _vm: &str,
        _publish: &[PortForward],
        _disk_bytes: Option<u64>,
    ) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }

    fn grow(&self, _vm: &str, _vcpus: u32, _memory_mib: u64) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }

    fn tunnel(&self, _vm: &str, _end: TunnelEnd) -> Result<OwnedFd, GuestError> {
        Err(GuestError::Unsupported)
    }

    fn guest_facts(&self, _vm: &str) -> Result<Option<GuestFacts>, GuestError> {
        Ok(None)
    }

    fn halt(&self, _vm: &str) -> Option<Halt> {
        None
    }

    fn enforce_lease(&self, _vm: &str, _epoch: u64, _terms: &LeaseTerms) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }

    fn release_lease(&self, _vm: &str, _number: u64) -> Result<(), GuestError> {
        Ok(())
    }

    fn has_disk(&self, _vm: &str) -> bool {
        false
    }

    fn create_volume(&self, _volume: &Volume) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }

    fn copy_to_volume(&self, _image: &crate::BaseDisk, _volume: &Volume) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }

    fn change_cds(&self, _vm: &str, cds: &[Option<crate::BaseDisk>]) -> Result<(), GuestError> {
        if cds.is_empty() {
            Ok(())
        } else {
            Err(GuestError::Unsupported)
        }
    }

    fn limit_disks(&self, _vm: &str, limits: crate::DiskLimits) -> Result<(), GuestError> {
        if limits == crate::DiskLimits::default() {
            Ok(())
        } else {
            Err(GuestError::Unsupported)
        }
    }

    fn plug_volumes(&self, _vm: &str, _volumes: &[Volume]) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }

    fn volume_mounts(&self, _vm: &str, _volume: &str) -> Result<Option<Vec<String>>, GuestError> {
        Ok(Some(Vec::new()))
    }

    fn unplug_volume(&self, _vm: &str, _volume: &str) -> Result<(), GuestError> {
        Ok(())
    }

    fn read_point(
        &self,
        _launch: &Launch,
        _tracking: Option<&Tracking>,
        _sink: &mut dyn FnMut(Piece) -> io::Result<()>,
    ) -> Result<GuestActivity, GuestError> {
        Err(GuestError::Unsupported)
    }

    fn read_stored(
        &self,
        _disk: &StoredDisk,
        _tracking: Option<&Tracking>,
        _sink: &mut dyn FnMut(Piece) -> io::Result<()>,
    ) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }

    fn write_stored(
        &self,
        _disk: &StoredDisk,
        _content: &mut dyn Iterator<Item = io::Result<Piece>>,
    ) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }

    fn promote(&self, _id: &str, _vm: Option<&Launch>) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }

    fn demote(&self, _id: &str, _is_vm: bool) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }

    fn changed_bytes(&self, _vm: &str, _receiver: &str, _mark: &str) -> Option<u64> {
        None
    }

    fn end_point(&self, _vm: &str) -> Result<(), GuestError> {
        Ok(())
    }

    fn restore_point(
        &self,
        _launch: &Launch,
        _pieces: &mut dyn Iterator<Item = io::Result<Piece>>,
    ) -> Result<(), GuestError> {
        Err(GuestError::Unsupported)
    }

    fn stop(&self, vm: &str, timeout: Duration) -> Result<(), StopError>;

    fn kill(&self, vm: &str) -> Result<(), StopError>;

    fn migrator(&self) -> Option<&dyn Migrator> {
        None
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { lazy_boot: Ok(()) }
    }

    fn settle(&self, vm: &str) -> Result<(), SettleError>;

    fn list(&self) -> Result<Vec<ObservedVm>, ListError>;

    fn remove(&self, vm: &str) -> Result<(), RemoveError>;

    fn wait_change(&self, timeout: Duration) -> bool;

    fn console(&self, vm: &str) -> Result<UnixStream, ConsoleError>;

    fn log_span(&self, vm: &str) -> Result<LogSpan, LogError>;

    fn read_log(&self, vm: &str, from: LogPosition, bytes_max: usize)
    -> Result<LogChunk, LogError>;
}

impl<T: VmDriver> Driver for T {
    fn start(&self, launch: &Launch) -> Result<(), LaunchError> {
        RunControl::start(self, launch)
    }

    fn launch(&self, spec: &released::LaunchSpec) -> Result<(), LaunchError> {
        RunControl::start(self, &spec.into())
    }

    fn launch_with(
        &self,
        spec: &released::LaunchSpec,
        equipment: &released::Equipment,
    ) -> Result<(), LaunchError> {
        RunControl::start(self, &released::join(spec, equipment))
    }

    fn adjust(
        &self,
        vm: &str,
        publish: &[PortForward],
        disk_bytes: Option<u64>,
    ) -> Result<(), GuestError> {
        GuestControl::adjust(self, vm, publish, disk_bytes)
    }

    fn grow(&self, vm: &str, vcpus: u32, memory_mib: u64) -> Result<(), GuestError> {
        GuestControl::grow(self, vm, vcpus, memory_mib)
    }

    fn tunnel(&self, vm: &str, end: TunnelEnd) -> Result<OwnedFd, GuestError> {
        GuestControl::tunnel(self, vm, end)
    }

    fn guest_facts(&self, vm: &str) -> Result<Option<GuestFacts>, GuestError> {
        GuestControl::guest_facts(self, vm)
    }

    fn halt(&self, vm: &str) -> Option<Halt> {
        RunControl::halt(self, vm)
    }

    fn enforce_lease(&self, vm: &str, epoch: u64, terms: &LeaseTerms) -> Result<(), GuestError> {
        RunControl::enforce_lease(self, vm, epoch, terms)
    }

    fn release_lease(&self, vm: &str, number: u64) -> Result<(), GuestError> {
        RunControl::release_lease(self, vm, number)
    }

    fn has_disk(&self, vm: &str) -> bool {
        DiskControl::has_disk(self, vm)
    }

    fn create_volume(&self, volume: &Volume) -> Result<(), GuestError> {
        DiskControl::create_volume(self, volume)
    }

    fn copy_to_volume(&self, image: &crate::BaseDisk, volume: &Volume) -> Result<(), GuestError> {
        DiskControl::copy_to_volume(self, image, volume)
    }

    fn change_cds(&self, vm: &str, cds: &[Option<crate::BaseDisk>]) -> Result<(), GuestError> {
        GuestControl::change_cds(self, vm, cds)
    }

    fn limit_disks(&self, vm: &str, limits: crate::DiskLimits) -> Result<(), GuestError> {
        GuestControl::limit_disks(self, vm, limits)
    }

    fn plug_volumes(&self, vm: &str, volumes: &[Volume]) -> Result<(), GuestError> {
        GuestControl::plug_volumes(self, vm, volumes)
    }

    fn volume_mounts(&self, vm: &str, volume: &str) -> Result<Option<Vec<String>>, GuestError> {
        GuestControl::volume_mounts(self, vm, volume)
    }

    fn unplug_volume(&self, vm: &str, volume: &str) -> Result<(), GuestError> {
        GuestControl::unplug_volume(self, vm, volume)
    }

    fn read_point(
        &self,
        launch: &Launch,
        tracking: Option<&Tracking>,
        sink: &mut dyn FnMut(Piece) -> io::Result<()>,
    ) -> Result<GuestActivity, GuestError> {
        DiskControl::read_point(self, launch, tracking, sink)
    }

    fn read_stored(
        &self,
        disk: &StoredDisk,
        tracking: Option<&Tracking>,
        sink: &mut dyn FnMut(Piece) -> io::Result<()>,
    ) -> Result<(), GuestError> {
        DiskControl::read_stored(self, disk, tracking, sink)
    }

    fn write_stored(
        &self,
        disk: &StoredDisk,
        content: &mut dyn Iterator<Item = io::Result<Piece>>,
    ) -> Result<(), GuestError> {
        DiskControl::write_stored(self, disk, content)
    }

    fn promote(&self, id: &str, vm: Option<&Launch>) -> Result<(), GuestError> {
        DiskControl::promote(self, id, vm)
    }

    fn demote(&self, id: &str, is_vm: bool) -> Result<(), GuestError> {
        DiskControl::demote(self, id, is_vm)
    }

    fn changed_bytes(&self, vm: &str, receiver: &str, mark: &str) -> Option<u64> {
        DiskControl::changed_bytes(self, vm, receiver, mark)
    }

    fn end_point(&self, vm: &str) -> Result<(), GuestError> {
        DiskControl::end_point(self, vm)
    }

    fn restore_point(
        &self,
        launch: &Launch,
        pieces: &mut dyn Iterator<Item = io::Result<Piece>>,
    ) -> Result<(), GuestError> {
        DiskControl::restore_point(self, launch, pieces)
    }

    fn stop(&self, vm: &str, timeout: Duration) -> Result<(), StopError> {
        RunControl::stop(self, vm, timeout)
    }

    fn kill(&self, vm: &str) -> Result<(), StopError> {
        RunControl::kill(self, vm)
    }

    fn migrator(&self) -> Option<&dyn Migrator> {
        Some(GuestControl::migrator(self))
    }

    fn capabilities(&self) -> Capabilities {
        RunControl::capabilities(self)
    }

    fn settle(&self, vm: &str) -> Result<(), SettleError> {
        RunControl::settle(self, vm)
    }

    fn list(&self) -> Result<Vec<ObservedVm>, ListError> {
        RunControl::list(self)
    }

    fn remove(&self, vm: &str) -> Result<(), RemoveError> {
        RunControl::remove(self, vm)
    }

    fn wait_change(&self, timeout: Duration) -> bool {
        !RunControl::wait_change(self, timeout).is_empty()
    }

    fn console(&self, vm: &str) -> Result<UnixStream, ConsoleError> {
        GuestControl::console(self, vm)
    }

    fn log_span(&self, vm: &str) -> Result<LogSpan, LogError> {
        GuestControl::log_span(self, vm)
    }

    fn read_log(
        &self,
        vm: &str,
        from: LogPosition,
        bytes_max: usize,
    ) -> Result<LogChunk, LogError> {
        GuestControl::read_log(self, vm, from, bytes_max)
    }
}
