//! Output of all commands: tables, JSON, YAML and names. Only this module writes to standard output and standard error.
//!
//! Colours appear only on terminals, and only if `NO_COLOR` is not set. Files and programs get plain text.

mod table;
mod units;

use std::io::{self, ErrorKind, Write};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use anstream::stream::RawStream;
use anstream::{AutoStream, ColorChoice};
use anstyle::{AnsiColor, Style};
use anyhow::Context;
use blixard_core::Text;
use blixard_runtime::secret::without_tickets;
use clap::{Args, ValueEnum};
use serde::Serialize;

use super::{earlier_names, hosts};
use crate::failure::{self, ErrorView, Failure, OutputClosed};
pub(crate) use blixard_client::internal::clean;
pub(crate) use table::{STATE_COLUMN, Table};
pub(crate) use units::{age, bytes, mebibytes, now, span, unix_ms};

/// Space between two columns.
const GAP: &str = "  ";

/// True once a result is shown on a terminal that takes colours. Until then, tables have no colours.
static IS_COLOURED: AtomicBool = AtomicBool::new(false);
/// True once the command has written to standard output.
static HAS_PRINTED: AtomicBool = AtomicBool::new(false);
/// Width of the terminal in characters; 0 when the result does not go to a terminal.
static WIDTH: AtomicUsize = AtomicUsize::new(0);

/// Format of a command's result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub(crate) enum OutputFormat {
    /// A table for people.
    #[default]
    Table,
    /// JSON for programs, with the fields of the control API.
    Json,
    /// YAML, with the same content as the JSON.
    Yaml,
    /// Only the names or ids, one per line.
    Name,
}

/// Flag that selects the format of a result.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct Output {
    /// Select the format of the result.
    #[arg(short = 'o', long = "output", value_name = "FORMAT", value_enum, default_value_t = OutputFormat::Table)]
    format: OutputFormat,
}

/// Flag `-o` of a command that writes a file. Without the argument for that file, the flag names the file, as it did up to
/// release 0.3.0.
#[derive(Debug, Clone, Args)]
pub(crate) struct OutputOrFile {
    /// Select the format of the result: table, json, yaml or name. It needs the argument for the file.
    #[arg(short = 'o', long = "output", value_name = "FORMAT")]
    format_or_file: Option<PathBuf>,
}

impl OutputOrFile {
    /// Returns the file and the format.
    pub(crate) fn with(self, file: Option<PathBuf>) -> anyhow::Result<(Option<PathBuf>, Output)> {
        let Some(value) = self.format_or_file else {
            return Ok((file, Output::default()));
        };
        let text = value.to_string_lossy();
        match (file, OutputFormat::from_str(&text, false)) {
            (Some(file), Ok(format)) => Ok((Some(file), Output { format })),
            (Some(_), Err(_)) => {
                let failure = Failure::usage(format!(
                    "-o {text} is no format, and the file is named already"
                ));
                Err(failure.next_step("choose table, json, yaml or name").into())
            }
            (None, format) => {
                if format.is_ok() {
                    note(&format!(
                        "note: this writes a file named {text}; name the file as an argument, and -o selects the format"
                    ));
                }
                Ok((Some(value), Output::default()))
            }
        }
    }
}

impl Output {
    /// Returns the format that the arguments of a command select, or `None` if the command has no such flag.
    pub(crate) fn of(arguments: &clap::ArgMatches) -> Option<Self> {
        if let Ok(format) = arguments.try_get_one("format") {
            return format.map(|format| Self { format: *format });
        }
        let value: &PathBuf = arguments.try_get_one("format_or_file").ok()??;
        arguments.try_get_one::<PathBuf>("file").ok()??;
        let format = OutputFormat::from_str(value.to_str()?, false).ok()?;
        Some(Self { format })
    }

    /// Prints the error that ends a command as text. With JSON or YAML, the error is also the command's result, unless
    /// it has printed another one.
    pub(crate) fn show_error(self, error: &ErrorView) {
        report_with_step(&error.text, error.further_step());

        let is_for_programs = matches!(self.format, OutputFormat::Json | OutputFormat::Yaml);
        if !is_for_programs || HAS_PRINTED.load(Ordering::Relaxed) {
            return;
        }
        let mut result = serde_json::json!({ "error": error });
        result["error"]["message"] = without_tickets(&error.message).into();
        // The exit code and standard error still tell of the failure.
        let _ = self.show(&result, |_| String::new(), |_| Vec::<String>::new());
    }

    /// Tells programs of a file that a command has written. People get no line, and standard output is no such file.
    pub(crate) fn show_written(self, file: &std::path::Path, bytes: u64) -> anyhow::Result<()> {
        if file.as_os_str() == "-" {
            return Ok(());
        }
        let file = file.display().to_string();
        let result = serde_json::json!({ "file": file, "bytes": bytes });
        self.show(&result, |_| String::new(), |_| vec![&file])
    }

    /// Returns true if the result is shown to people.
    pub(crate) fn is_table(self) -> bool {
        self.format == OutputFormat::Table
    }

    /// Prints a result as JSON or YAML, as the text that `table` returns, or as the names that `names` returns.
    pub(crate) fn show<T: Serialize, N: ToString>(
        self,
        result: &T,
        table: impl FnOnce(&T) -> String,
        names: impl FnOnce(&T) -> Vec<N>,
    ) -> anyhow::Result<()> {
        let text = match self.format {
            OutputFormat::Table => {
                note_terminal();
                table(result)
            }
            OutputFormat::Json => {
                serde_json::to_string_pretty(result).context("encode the answer as JSON")? + "\n"
            }
            OutputFormat::Yaml => yaml(result)?,
            OutputFormat::Name => one_per_line(&names(result)),
        };
        print(text.as_bytes())
    }
}

impl Output {
    /// Prints one result of a stream. Tables and names are printed as by [`Output::show`]. JSON takes one line for each
    /// result, and YAML one document.
    pub(crate) fn show_item<T: Serialize, N: ToString>(
        self,
        result: &T,
        line: impl FnOnce(&T) -> String,
        name: impl FnOnce(&T) -> N,
    ) -> anyhow::Result<()> {
        let text = match self.format {
            OutputFormat::Table => line(result),
            OutputFormat::Json => {
                serde_json::to_string(result).context("encode the answer as JSON")? + "\n"
            }
            OutputFormat::Yaml => format!("---\n{}", yaml(result)?),
            OutputFormat::Name => clean(&name(result).to_string()) + "\n",
        };
        print(text.as_bytes())
    }
}

/// Records the colours and the width of standard output for the tables that follow.
fn note_terminal() {
    IS_COLOURED.store(wants_colour(&io::stdout()), Ordering::Relaxed);
    let size = rustix::termios::tcgetwinsize(io::stdout());
    let width = size.map_or(0, |size| usize::from(size.ws_col));
    WIDTH.store(width, Ordering::Relaxed);
}

fn one_per_line(names: &[impl ToString]) -> String {
    let line = |name: &_| clean(&ToString::to_string(name)) + "\n";
    names.iter().map(line).collect()
}

/// Returns a result as YAML, with the same names and values as its JSON.
fn yaml(result: &impl Serialize) -> anyhow::Result<String> {
    // Converts to JSON first, because the contract of the API is defined in JSON: otherwise enums would differ here.
    let value = serde_json::to_value(result).context("encode the answer")?;
    serde_saphyr::to_string(&value).context("encode the answer as YAML")
}

/// Returns true for a terminal that takes colours, unless the user turned them off. `AutoStream` takes every terminal
/// of a build server for a coloured one, also with `TERM=dumb`; hence the check of `TERM`.
pub(crate) fn wants_colour(stream: &impl RawStream) -> bool {
    let is_dumb = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
    !is_dumb && AutoStream::choice(stream) != ColorChoice::Never
}

/// Returns a word in a style, or unchanged when `is_coloured` is false.
fn styled(word: &str, style: Style, is_coloured: bool) -> String {
    if is_coloured {
        format!("{style}{word}{style:#}")
    } else {
        word.to_owned()
    }
}

/// Returns the word of a state in the colour that it has in the column of states.
pub(crate) fn state(word: &str) -> String {
    styled(
        word,
        style_of_state(word).unwrap_or_default(),
        IS_COLOURED.load(Ordering::Relaxed),
    )
}

/// Returns the colour of a state: green for good, yellow for transitional, red for failed. Other words have none.
pub(crate) fn style_of_state(state: &str) -> Option<Style> {
    let colour = match state {
        "ready" | "running" | "valid" | "ok" => AnsiColor::Green,
        "failed" | "unreachable" | "failure" => AnsiColor::Red,
        "pending" | "preparing" | "joining" | "stopping" | "deleting" | "unknown" | "queued"
        | "paused" | "warning" | "cordoned" | "draining" => AnsiColor::Yellow,
        _ => return None,
    };
    Some(colour.on_default())
}

/// Writes to standard output.
///
/// # Errors
/// Returns [`OutputClosed`] when the reader has closed the stream.
pub(crate) fn print(bytes: &[u8]) -> anyhow::Result<()> {
    HAS_PRINTED.store(true, Ordering::Relaxed);
    let mut stdout = io::stdout().lock();
    output_result(stdout.write_all(bytes).and_then(|()| stdout.flush()))
}

/// Turns a broken pipe into [`OutputClosed`], and adds context to all other errors.
pub(crate) fn output_result(result: io::Result<()>) -> anyhow::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Err(OutputClosed.into()),
        result => result.context("write to standard output"),
    }
}

/// Writes a note to standard error, without tickets. Ignores failures, as there is no other place to report them.
pub(crate) fn note(text: &str) {
    let _ = writeln!(io::stderr().lock(), "{}", without_tickets(text));
}

/// Prints an error to standard error, for a command that goes on.
pub(crate) fn report(error: &anyhow::Error) {
    report_with_step(&failure::text_of(error), None);
}

/// Prints an error and the next step to standard error.
pub(crate) fn report_with_step(error: &Text, next_step: Option<&Text>) {
    let is_coloured = wants_colour(&io::stderr());
    let label = |word, colour: AnsiColor| styled(word, colour.on_default().bold(), is_coloured);
    let error = for_people(error);
    note(&format!("{} {error}", label("error:", AnsiColor::Red)));
    if let Some(next_step) = next_step {
        let next_step = for_people(next_step);
        note(&format!("{}  {next_step}", label("next:", AnsiColor::Cyan)));
    }
}

/// Returns a text of a node as people read it: with the names of hosts and commands, and without control characters.
pub(crate) fn for_people(text: &Text) -> String {
    clean(&earlier_names::replaced(&hosts::with_names(text)))
}

/// Does the same for a reason or advice that the API has as a plain string. Never pass the text of a user.
pub(crate) fn sentence(released: impl ToString) -> String {
    for_people(&Text::from_released(&released.to_string()))
}

/// Joins a list for one cell.
pub(crate) fn list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    items
        .into_iter()
        .map(|item| item.to_string())
        .collect::<Vec<_>>()
        .join(", ")
}

#[cfg(test)]
mod tests {
    use blixard_core::UnixMs;

    use super::*;

    /// Parses our YAML with another library, and returns it as JSON.
    fn read_back(text: &str) -> serde_json::Value {
        fn value(node: &yaml_rust2::Yaml) -> serde_json::Value {
            use yaml_rust2::Yaml;
            match node {
                Yaml::Null => serde_json::Value::Null,
                Yaml::Boolean(flag) => (*flag).into(),
                Yaml::Integer(number) => (*number).into(),
                Yaml::Real(number) => number.parse::<f64>().expect("a number").into(),
                Yaml::String(text) => text.as_str().into(),
                Yaml::Array(items) => items.iter().map(value).collect(),
                Yaml::Hash(pairs) => {
                    let pair = |(key, item): (&Yaml, &Yaml)| {
                        (key.as_str().expect("a name").to_owned(), value(item))
                    };
                    serde_json::Value::Object(pairs.iter().map(pair).collect())
                }
                other => panic!("JSON has no {other:?}"),
            }
        }
        let documents = yaml_rust2::YamlLoader::load_from_str(text)
            .unwrap_or_else(|error| panic!("{error}: {text}"));
        assert_eq!(documents.len(), 1, "{text}");
        value(&documents[0])
    }

    #[test]
    fn yaml_has_the_values_of_the_json() {
        // Texts that YAML would read as another type or as syntax if they were not quoted.
        let tricky = [
            "",
            " ",
            "no",
            "Yes",
            "on",
            "off",
            "true",
            "null",
            "~",
            "-",
            "- a",
            "0",
            "007",
            "0x1f",
            "1e3",
            "1_000",
            ".5",
            ".inf",
            "1:30",
            "2024-01-01",
            "a: b",
            "a #b",
            "#",
            "key:",
            "? x",
            "[a",
            "{a",
            "*a",
            "&a",
            "!a",
            "%a",
            "@a",
            "`a",
            "'",
            "\"",
            "\\",
            "a\nb",
            "a\n",
            "\n",
            "\ttab",
            "tail ",
            "\u{1b}[31m",
            "\u{202e}",
            "größer",
            "<<",
            "=",
            "0202020202020202020202020202020202020202020202020202020202020202",
            "|",
            ">",
            "--- x",
            "...",
        ];
        let value = serde_json::json!({
            "texts": tricky.as_slice(),
            "keys": tricky.iter().map(|key| ((*key).to_owned(), 1.into())).collect::<serde_json::Map<_, _>>(),
            "numbers": [0, -1, u64::from(u32::MAX), i64::MAX],
            "others": [null, true, false, [], {}, [[]], [{}], [[1, [2]], {"a": {"b": []}}]],
        });
        assert_eq!(read_back(&yaml(&value).expect("it can be encoded")), value);
    }

    #[test]
    fn control_characters_are_escaped() {
        let mut table = Table::of_pairs();
        table.row([&"a\x1b[2Jb\r\n\u{9b}1m\u{202e}c\u{7f}"]);
        let text = table.render();
        assert!(
            text.trim_end_matches('\n')
                .chars()
                .all(|c| !c.is_control() && c != '\u{202e}'),
            "{text:?}"
        );
        assert!(text.contains("a\\u{1b}[2Jb\\r\\n"), "{text}");
        assert_eq!(clean("plain äöü – text"), "plain äöü – text");
    }

    #[test]
    fn time_spans_and_sizes_use_suitable_units() {
        let spans = [
            (0, "0ms"),
            (999, "999ms"),
            (59_999, "59s"),
            (180_000, "3m"),
            (7_200_000, "2h"),
            (172_800_000, "2d"),
        ];
        for (ms, text) in spans {
            assert_eq!(span(ms), text);
        }
        let sizes = [
            (0, "0 B"),
            (1023, "1023 B"),
            (1536, "1.5 KiB"),
            (1 << 20, "1 MiB"),
            (10 << 30, "10 GiB"),
            (5 << 40, "5120 GiB"),
        ];
        for (size, text) in sizes {
            assert_eq!(bytes(size), text);
        }
        assert_eq!(mebibytes(512), "512 MiB");
        assert_eq!(mebibytes(1536), "1.5 GiB");
        assert_eq!(age(UnixMs(u64::MAX)), "0s", "a clock ahead of ours");
    }
}
