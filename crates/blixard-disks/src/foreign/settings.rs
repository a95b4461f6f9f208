//! Keys and values of a description. Each key notes whether a reader has asked for it, so that the others can be
//! reported.

use std::cell::Cell;
use std::collections::BTreeMap;

pub(super) struct Settings(BTreeMap<String, Setting>);

struct Setting {
    value: String,
    is_read: Cell<bool>,
}

impl FromIterator<(String, String)> for Settings {
    fn from_iter<Pairs: IntoIterator<Item = (String, String)>>(pairs: Pairs) -> Self {
        let mut settings = BTreeMap::new();
        for (key, value) in pairs {
            let is_read = Cell::new(false);
            settings.insert(key, Setting { value, is_read });
        }
        Self(settings)
    }
}

impl Settings {
    pub(super) fn get(&self, key: &str) -> Option<&str> {
        let setting = self.0.get(key)?;
        setting.is_read.set(true);
        Some(&setting.value)
    }

    /// Returns true if a key has a value, in any letter case.
    pub(super) fn is(&self, key: &str, value: &str) -> bool {
        self.get(key)
            .is_some_and(|own| own.eq_ignore_ascii_case(value))
    }

    /// Returns all keys, without a note that they were read.
    pub(super) fn keys(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Notes that some keys, which spaces separate, need no report.
    pub(super) fn dismiss_all(&self, keys: &str) {
        for key in keys.split_whitespace() {
            self.get(key);
        }
    }

    /// Returns the keys and values for which no reader has asked.
    pub(super) fn unread(&self) -> impl Iterator<Item = (&str, &str)> {
        let unread = self.0.iter().filter(|(_, setting)| !setting.is_read.get());
        unread.map(|(key, setting)| (key.as_str(), setting.value.as_str()))
    }
}
