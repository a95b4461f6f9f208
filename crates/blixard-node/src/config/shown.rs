//! Text forms of the configuration for errors and logs. They never contain a ticket, which holds a secret.

use std::fmt;

use toml::Value;

use super::{Layers, NodeConfig, Origin, Redacted};
use blixard_runtime::secret::without_tickets;

impl Layers {
    /// Returns the settings whose values have the wrong form, each with its origin and the error.
    pub(super) fn invalid_settings(&self, all: &toml::de::Error) -> String {
        let given = self
            .values
            .iter()
            .filter(|(_, (_, origin))| *origin != Origin::Default);
        let invalid = given.filter_map(|(key, (value, origin))| {
            // Decodes each given value alone, on top of the defaults, to find the settings that cause an error.
            let mut alone = Self::defaults();
            alone
                .values
                .insert("id", (Redacted(Value::Integer(1)), Origin::Default));
            alone.values.insert(key, (value.clone(), Origin::Default));
            let error = Value::Table(alone.table()).try_into::<NodeConfig>().err()?;
            // The value of `join` is a ticket. Its error describes the form, so the value is not needed.
            let value = if *key == "join" {
                String::new()
            } else {
                format!(" = {value}")
            };
            Some(format!(
                "{key}{value} from {origin}: {}",
                error.message().trim_end()
            ))
        });
        let invalid: Vec<String> = invalid.collect();
        let text = if invalid.is_empty() {
            all.message().to_owned()
        } else {
            invalid.join("; ")
        };
        without_tickets(&text)
    }
}

/// Shows everything but tickets, which hold secrets. `join` is hidden even if it is no valid ticket.
impl fmt::Debug for NodeConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = Self {
            join: self.join.as_ref().map(|_| "a ticket".to_owned()),
            ..self.clone()
        };
        let table = toml::Table::try_from(&shown).map_err(|_| fmt::Error)?;
        write!(f, "NodeConfig({:?})", Redacted(table))
    }
}

/// Shows the settings and their origins, without the values, which may be secret.
impl fmt::Debug for Layers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map()
            .entries(self.effective().map(|(key, _, origin)| (key, origin)))
            .finish()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn an_error_names_the_invalid_setting_and_never_shows_a_ticket() {
        let ticket = format!("blixard{}", "a2b3c4d5".repeat(12));
        let path = Path::new("blixard.toml");
        let error = |text: &str| {
            let error = Layers::defaults()
                .text(text, path)
                .and_then(|layers| layers.config())
                .unwrap_err();
            format!("{error:#} {error:?}")
        };
        let wrong_peers = error(&format!(
            "id = 1\njoin = '{ticket}'\npeers = '127.0.0.1:21001'"
        ));
        assert!(
            wrong_peers
                .contains("peers = \"127.0.0.1:21001\" from file blixard.toml: invalid type"),
            "{wrong_peers}"
        );
        assert!(!wrong_peers.contains("join"), "{wrong_peers}");
        let in_its_place = error(&format!("id = 1\npeers = '{ticket}'"));
        let cut_off = error(&format!("id = 1\njoin = '{ticket}"));
        assert!(cut_off.contains("blixard.toml: line 2: "), "{cut_off}");
        let unknown = error(&format!("id = 1\n{ticket} = 1"));
        let not_a_number = Layers::defaults().flag("--id", "id", &ticket).unwrap_err();
        let not_a_number = format!("{not_a_number:#}");
        assert!(not_a_number.contains("whole number"), "{not_a_number}");
        let both = format!("id = 1\njoin = '{ticket}'\npeers = ['{ticket}']");
        let layers = Layers::defaults().text(&both, path).unwrap();
        let debug = format!("{layers:?} {:?}", layers.config().unwrap());
        assert!(
            debug.contains("join") && debug.contains("heartbeat_ms"),
            "{debug}"
        );
        for text in [
            wrong_peers,
            in_its_place,
            cut_off,
            unknown,
            not_a_number,
            debug,
        ] {
            assert!(!text.contains("a2b3c4d5"), "{text}");
        }
    }
}
