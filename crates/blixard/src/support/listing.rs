//! The parts that `list`, `show` and commands with several names share, for all kinds of things.

use std::cmp::Ordering;

use serde::Serialize;

use super::output::{self, Output, Table};
use crate::failure::{Exit, Failure, exit_of};

/// A kind of thing whose `show` prints one row of its `list`.
pub(crate) struct Kind<Item> {
    /// Word for one such thing in messages.
    pub(crate) noun: &'static str,
    /// Command that lists the things, without the program's name.
    pub(crate) list_command: &'static str,
    /// Returns the name or id by which commands take a thing.
    pub(crate) name: fn(&Item) -> String,
    pub(crate) table: fn(&[Item]) -> Table,
}

impl<Item: Serialize> Kind<Item> {
    pub(crate) fn list(&self, items: &[Item], output: Output) -> anyhow::Result<()> {
        output.show(
            &items,
            |items| (self.table)(items).render(),
            |items| items.iter().map(self.name).collect(),
        )
    }

    /// Prints the item with a name.
    pub(crate) fn show(&self, items: &[Item], name: &str, output: Output) -> anyhow::Result<()> {
        let found = items.iter().find(|item| (self.name)(item) == name);
        let item = found.ok_or_else(|| self.missing(name))?;
        output.show(
            item,
            |item| (self.table)(std::slice::from_ref(item)).render_as_pairs(),
            |_| vec![name],
        )
    }

    pub(crate) fn missing(&self, name: &str) -> Failure {
        Failure::new(Exit::NotFound, format!("there is no {} {name}", self.noun))
            .next_step(format!("see `blixard {}`", self.list_command))
    }
}

/// Compares names so that `ci-2` comes before `ci-10`.
pub(crate) fn natural_order(left: &str, right: &str) -> Ordering {
    /// Splits a name into numbers and single other bytes. A longer number is the higher one.
    fn parts(name: &str) -> impl Iterator<Item = (u8, usize, &[u8])> {
        let runs = name
            .as_bytes()
            .chunk_by(|a, b| a.is_ascii_digit() && b.is_ascii_digit());
        runs.map(|run| {
            if !run[0].is_ascii_digit() {
                return (run[0], 0, run);
            }
            let zeros = run.iter().take_while(|digit| **digit == b'0').count();
            (b'0', run.len() - zeros, &run[zeros..])
        })
    }
    parts(left).cmp(parts(right)).then_with(|| left.cmp(right))
}

/// Returns things in the natural order of their names.
pub(crate) fn sorted<Item>(mut items: Vec<Item>, name: fn(&Item) -> &str) -> Vec<Item> {
    items.sort_by(|left, right| natural_order(name(left), name(right)));
    items
}

/// Does the work for each item, also after a failure. Returns the last error, and prints the earlier ones.
pub(crate) async fn for_each<Item>(
    items: impl IntoIterator<Item = Item>,
    work: impl AsyncFn(Item) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut last_error = None;
    for item in items {
        let Err(error) = work(item).await else {
            continue;
        };
        // An interruption or a closed output ends the whole command.
        match exit_of(&error) {
            Exit::Interrupted => return Err(error),
            Exit::Success => return Err(last_error.unwrap_or(error)),
            _ => {}
        }
        if let Some(earlier) = last_error.replace(error) {
            output::report(&earlier);
        }
    }
    match last_error {
        Some(error) => Err(error),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_in_names_sort_by_their_value() {
        let expected = [
            "ci",
            "ci-02",
            "ci-2",
            "ci-2a",
            "ci-10",
            "ci-99999999999999999999999",
            "ci-a",
            "db",
        ];
        let reversed = Vec::from_iter(expected.into_iter().rev());
        assert_eq!(sorted(reversed, |name| name), expected);
    }
}
