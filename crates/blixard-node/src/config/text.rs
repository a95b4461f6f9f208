//! Parses settings that are given as text: in the environment, or as flags.

use std::path::PathBuf;

use anyhow::{Context, bail};
use blixard_runtime::secret::Redacted;
use toml::Value;

/// Type of a setting's value. It determines how text from the environment or a flag is parsed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Number,
    Switch,
    Text,
    /// Comma-separated.
    List,
    /// Comma-separated `key=value`.
    Map,
}

pub(super) fn parse(kind: Kind, text: &str) -> anyhow::Result<Value> {
    let safe = Redacted(text);
    // Docker passes on the quotes of its environment files.
    let bare = text.trim().trim_matches(['"', '\'']);
    let items = || {
        text.split(',')
            .map(str::trim)
            .filter(|item| !item.is_empty())
    };
    Ok(match kind {
        Kind::Text => Value::String(text.to_owned()),
        Kind::Number => Value::Integer(
            bare.parse()
                .with_context(|| format!("{safe:?} is not a whole number"))?,
        ),
        Kind::Switch => match bare.to_ascii_lowercase().as_str() {
            "true" | "1" | "yes" | "on" => Value::Boolean(true),
            "false" | "0" | "no" | "off" => Value::Boolean(false),
            _ => bail!("{safe:?} is neither true nor false"),
        },
        Kind::List => Value::Array(items().map(|item| Value::String(item.to_owned())).collect()),
        Kind::Map => {
            let mut table = toml::Table::new();
            for item in items() {
                let invalid = || format!("{:?} is not of the form KEY=VALUE", Redacted(item));
                let (key, value) = item.split_once('=').with_context(invalid)?;
                if value
                    .split_whitespace()
                    .skip(1)
                    .any(|word| word.contains('='))
                {
                    bail!(
                        "{:?} has several pairs: separate them with commas",
                        Redacted(item)
                    );
                }
                table.insert(
                    key.trim().to_owned(),
                    Value::String(value.trim().to_owned()),
                );
            }
            Value::Table(table)
        }
    })
}

/// Replaces a leading `~` by the home folder. A path that exists with a literal `~` stays as it is, because release
/// 0.1.0 stored its data there.
pub(super) fn expand_home(path: PathBuf) -> PathBuf {
    match (path.strip_prefix("~"), std::env::home_dir()) {
        (Ok(rest), Some(home)) if !path.exists() => home.join(rest),
        _ => path,
    }
}
