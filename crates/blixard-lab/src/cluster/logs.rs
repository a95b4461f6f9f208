//! Excerpts from the logs of nodes, for the report of a failure.

/// Number of last lines that are shown of each log.
const LAST_LINES: usize = 40;
/// Number of panics that are shown of each log. The first one is the cause, and later ones often only follow from it.
const PANICS_MAX: usize = 3;
/// Number of lines that are shown of each panic: its place, and the start of its message.
const PANIC_LINES_MAX: usize = 4;

/// Returns the report about the logs of numbered nodes. Panics come first. They also come last, because some readers
/// get only the end of the output.
pub(super) fn report(logs: impl IntoIterator<Item = (u64, String)>) -> String {
    let mut panics = String::new();
    let mut last_lines = String::new();
    for (id, log) in logs {
        let lines: Vec<&str> = log.lines().filter(|line| !is_backtrace(line)).collect();

        let panic_starts = (0..lines.len()).filter(|&index| is_panic(lines[index]));
        for start in panic_starts.take(PANICS_MAX) {
            panics += &format!("node {id} panicked: {}\n", first_paragraph(&lines[start..]));
        }

        let last = lines[lines.len().saturating_sub(LAST_LINES)..].join("\n");
        last_lines += &format!("last log lines of node {id}:\n{last}\n");
    }
    format!("{panics}{last_lines}{panics}")
}

/// Joins the first lines of a panic into one line.
fn first_paragraph(lines: &[&str]) -> String {
    let paragraph = lines.iter().copied().take_while(|line| !line.is_empty());
    Vec::from_iter(paragraph.take(PANIC_LINES_MAX)).join(" ")
}

fn is_panic(line: &str) -> bool {
    line.starts_with("thread '") && line.contains(" panicked at ")
}

fn is_backtrace(line: &str) -> bool {
    let text = line.trim_start();
    let is_frame = text
        .split_once(": ")
        .is_some_and(|(number, _)| number.parse::<u32>().is_ok());
    line == "stack backtrace:" || (line.starts_with(' ') && (is_frame || text.starts_with("at ")))
}

#[test]
fn a_panic_comes_first_and_last_and_its_backtrace_hides_no_log_lines() {
    let frames =
        "  17:     0x5576d25adeb4 - poll\n             at ./src/task.rs:1:1\n".repeat(LAST_LINES);
    let log = format!(
        "INFO ready\n\nthread 'w' (7) panicked at a.rs:1:2:\nno path\nstack backtrace:\n{frames}"
    );
    let report = report([(1, "INFO stopped".to_owned()), (2, log)]);

    let panic = "node 2 panicked: thread 'w' (7) panicked at a.rs:1:2: no path\n";
    assert!(
        report.starts_with(panic) && report.ends_with(panic),
        "{report}"
    );
    assert!(
        report.contains("node 2:\nINFO ready") && !report.contains("poll"),
        "{report}"
    );
}
