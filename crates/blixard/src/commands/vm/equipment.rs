//! Rows of `blixard vm show` about the pool and the host's devices of a VM.

use blixard_api::{DiskPoolView, VmDeviceView, VmOptionsView};

use crate::commands::pool;
use crate::support::output;

/// Returns the rows. Those with nothing to say have an empty value.
pub(super) fn rows(options: &VmOptionsView) -> [(&'static str, String); 2] {
    let mut pool = String::new();
    if options.pool != DiskPoolView::default() {
        pool = pool::disk_text(&options.pool);
    }
    let devices: Vec<String> = options.devices.iter().map(device_text).collect();
    [("pool", pool), ("host devices", devices.join(", "))]
}

fn device_text(VmDeviceView { name, problem, .. }: &VmDeviceView) -> String {
    match problem {
        Some(problem) => format!("{name} ({})", output::sentence(problem)),
        None => name.to_string(),
    }
}
