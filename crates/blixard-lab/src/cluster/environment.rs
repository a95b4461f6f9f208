//! The environment of the program under test. Its commands never use the settings, keys or contexts of the user who
//! runs a test.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Removes the `BLIXARD_` variables that a command would inherit.
pub fn remove_user_settings(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("BLIXARD_") {
            command.env_remove(name);
        }
    }
}

/// Makes a command run in `dir` without input, as a user whose state and configuration are in that folder.
pub fn isolate(command: &mut Command, dir: &Path) {
    remove_user_settings(command);
    command
        .env("BLIXARD_STATE_DIR", state_dir(dir))
        .env("BLIXARD_CONFIG_DIR", dir.join("config"))
        .current_dir(dir)
        .stdin(Stdio::null());
}

/// Returns the folder with the key and the tickets of that user.
pub fn state_dir(dir: &Path) -> PathBuf {
    dir.join("state")
}
