//! Writes the AppArmor rules that a host like Ubuntu needs. `packaging/apparmor` has the same rules for the package.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// Returns true if the kernel enforces AppArmor's profiles.
fn is_enabled() -> bool {
    std::fs::read("/sys/module/apparmor/parameters/enabled")
        .is_ok_and(|text| text.starts_with(b"Y"))
}

/// Returns advice for the admin on how to let this program use user namespaces. Returns `None` on a host without
/// AppArmor.
pub fn router_advice() -> Option<String> {
    let program = std::env::current_exe().ok().filter(|_| is_enabled())?;
    Some(format!(
        "save `abi <abi/4.0>, profile blixard-local \"{}\" flags=(unconfined) {{ userns, }}` as \
         /etc/apparmor.d/blixard-local, run `apparmor_parser -r` on that file, and restart the node",
        literal(&program)
    ))
}

/// Returns advice for the admin on how to let `swtpm` keep its state below a folder. Returns `None` if AppArmor does
/// not confine `swtpm` on this host.
pub(crate) fn tpm_advice(folder: &Path) -> Option<String> {
    const PROFILE: &str = "/etc/apparmor.d/usr.bin.swtpm";
    if !is_enabled() || !Path::new(PROFILE).exists() {
        return None;
    }
    Some(format!(
        "add `\"{}/**/tpm/{{,*}}\" rwk, unix (send, receive) type=stream peer=(label=blixard*), \
         signal (receive) peer=blixard*,` to /etc/apparmor.d/local/usr.bin.swtpm, and run `apparmor_parser -r {PROFILE}`",
        literal(&folder.canonicalize().ok()?)
    ))
}

/// Returns a pattern that matches only this path.
fn literal(path: &Path) -> String {
    let mut pattern = String::new();
    for &byte in path.as_os_str().as_bytes() {
        if byte.is_ascii_alphanumeric() || b"/._- ".contains(&byte) {
            pattern.push(char::from(byte));
        } else {
            pattern += &format!("\\{byte:03o}");
        }
    }
    pattern
}
