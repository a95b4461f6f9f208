//! Reads the commands of the tutorial, and the output that it shows for them.
//!
//! A block of commands begins with a comment such as `# root on host1, host2`, and has one command in each line. A
//! block marked `text` shows output of the command before it. Any other block is an error, so that the page cannot have
//! a command that the test skips.

use anyhow::{Context, Result, bail, ensure};

/// Stands for any text in a line of output.
const WILDCARD: &str = "...";

/// One command on one host.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Step<'a> {
    pub(super) user: &'a str,
    pub(super) host: &'a str,
    pub(super) command: &'a str,
    /// Lines that the page shows of the command's output.
    pub(super) shown: Vec<&'a str>,
}

impl Step<'_> {
    /// Returns the first shown line that the output lacks. The width of columns does not count.
    pub(super) fn missing_line(&self, output: &str) -> Option<&str> {
        let squeeze = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        let is_printed = |shown: &str| {
            output
                .lines()
                .any(|line| matches(&squeeze(shown), &squeeze(line)))
        };
        self.shown.iter().copied().find(|shown| !is_printed(shown))
    }
}

fn matches(pattern: &str, text: &str) -> bool {
    let Some((head, tail)) = pattern.split_once(WILDCARD) else {
        return pattern == text;
    };
    let Some(rest) = text.strip_prefix(head) else {
        return false;
    };
    (0..=rest.len())
        .filter_map(|at| rest.get(at..))
        .any(|end| matches(tail, end))
}

/// Returns the steps of a page, in the order in which a reader takes them.
pub(super) fn steps(page: &str) -> Result<Vec<Step<'_>>> {
    let mut steps: Vec<Step> = Vec::new();
    for block in page.split("```").skip(1).step_by(2) {
        let mut lines = block.lines();
        match lines.next() {
            Some("text") => steps
                .last_mut()
                .context("the page shows output before any command")?
                .shown
                .extend(lines),
            Some("sh") => {
                let place = lines
                    .next()
                    .and_then(|line| line.strip_prefix("# ")?.split_once(" on "));
                let (user, hosts) =
                    place.with_context(|| format!("begin with `# USER on HOST`:\n{block}"))?;
                for host in hosts.split(", ") {
                    steps.extend(lines.clone().map(|command| Step {
                        user,
                        host,
                        command,
                        shown: Vec::new(),
                    }));
                }
            }
            _ => bail!("mark this block as `sh` or `text`:\n{block}"),
        }
    }
    ensure!(!steps.is_empty(), "the page has no commands");
    Ok(steps)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn each_host_runs_the_whole_block_and_output_belongs_to_the_last_command() {
        let steps = steps("Text.\n```sh\n# root on a, b\none\ntwo\n```\nText.\n```text\nok\n```\n")
            .unwrap();
        let found: Vec<_> = steps
            .iter()
            .map(|step| (step.host, step.command, step.shown.len()))
            .collect();
        assert_eq!(
            found,
            [
                ("a", "one", 0),
                ("a", "two", 0),
                ("b", "one", 0),
                ("b", "two", 1)
            ]
        );
    }

    #[test]
    fn blocks_that_would_not_run_are_errors() {
        let valid = "```sh\n# root on a\none\n```\n";
        for block in ["```\ntwo\n```\n", "```sh\ntwo\n```\n"] {
            assert!(steps(&[valid, block].concat()).is_err(), "{block}");
        }
        assert!(steps("Only text.").is_err());
    }

    #[test]
    fn shown_lines_must_be_whole_lines_of_the_output() {
        let step = Step {
            user: "root",
            host: "a",
            command: "list",
            shown: vec!["web  running  ...", "db ... 3"],
        };
        assert_eq!(
            step.missing_line("NAME\nweb running 1\ndb    failed 3\n"),
            None
        );
        assert_eq!(
            step.missing_line("web failed 1\ndb failed 3\n"),
            Some("web  running  ...")
        );
        assert_eq!(
            step.missing_line("web running 1\ndb failed 3 times\n"),
            Some("db ... 3")
        );
    }

    #[test]
    fn the_tutorial_can_be_read() {
        steps(&super::super::read_page().unwrap()).unwrap();
    }
}
