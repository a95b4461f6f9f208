//! Runs `qemu-img` and other short-lived programs. No other file of this crate starts one.

#[cfg(target_os = "linux")]
pub mod rights;

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

/// Interval at which a tool with a time limit is checked.
const TOOL_POLL: Duration = Duration::from_millis(5);
/// Maximum output of a tool that is kept. The tools in use print little.
const TOOL_OUTPUT_BYTES_MAX: u64 = 1 << 20;
/// Id of the user and group that own no files.
const UNPRIVILEGED_ID: u32 = 65_534;
/// Paths at which a tool opens its standard input and output again.
pub(crate) const INPUT: &str = STREAMS[0];
pub(crate) const OUTPUT: &str = STREAMS[1];
const STREAMS: [&str; 2] = if cfg!(target_os = "linux") {
    ["/proc/self/fd/0", "/proc/self/fd/1"]
} else {
    ["/dev/fd/0", "/dev/fd/1"]
};

/// Finds a program: at the given path when it has a slash, otherwise in `PATH`.
pub fn search_path(program: &Path) -> Option<PathBuf> {
    if program.components().count() > 1 {
        return program.is_file().then(|| program.to_owned());
    }
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path)
        .map(|dir| dir.join(program))
        .find(|candidate| candidate.is_file())
}

/// Output and exit status of a tool.
pub struct ToolOutput {
    /// Its exit status.
    pub status: ExitStatus,
    /// The first part of its output.
    pub stdout: Vec<u8>,
    /// The first part of its messages.
    pub stderr: String,
}

/// Runs a tool to its end, or kills it after the time limit. `input` must be short, because it is written before the
/// output is read.
pub fn run_tool(command: &[OsString], input: &[u8], limit: Duration) -> io::Result<ToolOutput> {
    run(command, Stdio::piped(), input, limit)
}

/// Does the same for a tool that reads a file at [`INPUT`].
pub(crate) fn run_tool_on(
    command: &[OsString],
    file: &File,
    limit: Duration,
) -> io::Result<ToolOutput> {
    run(command, file.try_clone()?.into(), &[], limit)
}

/// Creates a file for the output of a tool. On Linux, it needs no space on a disk.
fn output_file() -> io::Result<File> {
    #[cfg(target_os = "linux")]
    return Ok(rustix::fs::memfd_create("output", rustix::fs::MemfdFlags::CLOEXEC)?.into());
    #[cfg(not(target_os = "linux"))]
    tempfile::tempfile()
}

fn run(
    command: &[OsString],
    stdin: Stdio,
    input: &[u8],
    limit: Duration,
) -> io::Result<ToolOutput> {
    let deadline = Instant::now() + limit;
    let (program, arguments) = split(command)?;
    // The output goes to a file instead of a pipe. When QEMU quits, it drops the output that a full pipe has not
    // accepted yet, while a file accepts every write at once.
    let mut stdout = output_file()?;
    let mut child = Command::new(program)
        .args(arguments)
        .env("LC_ALL", "C")
        .stdin(stdin)
        .stdout(stdout.try_clone()?)
        .stderr(Stdio::piped())
        .spawn()?;
    if let Some(mut stdin) = child.stdin.take() {
        // If the tool has already ended, its output and status explain the failure better.
        let _ = stdin.write_all(input);
    }
    // The tool would stall on a full pipe.
    let stderr = drain(child.stderr.take());
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if Instant::now() >= deadline {
            child.kill()?;
            child.wait()?;
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!(
                    "{} did not end within {} ms",
                    program.display(),
                    limit.as_millis()
                ),
            ));
        }
        std::thread::sleep(TOOL_POLL);
    };
    let mut printed = Vec::new();
    let stderr = stderr.join().unwrap_or_default();
    io::Seek::rewind(&mut stdout)?;
    stdout
        .take(TOOL_OUTPUT_BYTES_MAX)
        .read_to_end(&mut printed)?;
    Ok(ToolOutput {
        status,
        stdout: printed,
        stderr: String::from_utf8_lossy(&stderr).trim().to_owned(),
    })
}

/// A tool that reads a file of unknown origin. It is killed when this value is dropped.
pub struct Converter {
    child: Child,
    stderr: Option<std::thread::JoinHandle<Vec<u8>>>,
}

impl Converter {
    /// Returns true when tools run as another user than this process.
    pub fn changes_user() -> bool {
        rustix::process::geteuid().is_root()
    }

    /// Starts a tool without privileges and, where Linux allows a new namespace, without a network.
    pub fn start(
        program: &str,
        arguments: &[&str],
        input: File,
        output: OwnedFd,
    ) -> io::Result<Self> {
        let mut command = Command::new(program);
        command
            .args(arguments)
            .current_dir("/")
            .stdin(input)
            .stdout(output)
            .stderr(Stdio::piped());
        command
            .env_clear()
            .env("LC_ALL", "C")
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        // QEMU allocates a buffer for each request. By default, glibc would return its pages to the kernel each time.
        command.env(
            "GLIBC_TUNABLES",
            "glibc.malloc.mmap_threshold=4194304:glibc.malloc.trim_threshold=16777216",
        );
        #[cfg(target_os = "linux")]
        rights::confine(&mut command);
        #[cfg(not(target_os = "linux"))]
        if Self::changes_user() {
            use std::os::unix::process::CommandExt;
            command.gid(UNPRIVILEGED_ID).uid(UNPRIVILEGED_ID);
        }
        let failed =
            |error| io::Error::other(format!("start {program}: {error}; install it on this host"));
        let mut child = command.spawn().map_err(failed)?;
        Ok(Self {
            stderr: Some(drain(child.stderr.take())),
            child,
        })
    }

    /// Returns true until the tool has ended.
    pub fn is_running(&mut self) -> io::Result<bool> {
        Ok(self.child.try_wait()?.is_none())
    }

    /// Waits for the end of the tool. The inner error is the first line of its messages.
    pub fn finish(mut self) -> io::Result<Result<(), String>> {
        let status = self.child.wait()?;
        let stderr = self
            .stderr
            .take()
            .and_then(|reader| reader.join().ok())
            .unwrap_or_default();
        let first = String::from_utf8_lossy(&stderr)
            .trim()
            .lines()
            .next()
            .map(str::to_owned);
        Ok(if status.success() {
            Ok(())
        } else {
            Err(first.unwrap_or_else(|| status.to_string()))
        })
    }
}

impl Drop for Converter {
    fn drop(&mut self) {
        // The tool may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Reads a pipe to its end on a thread, which returns the first part.
pub fn drain(pipe: Option<impl Read + Send + 'static>) -> std::thread::JoinHandle<Vec<u8>> {
    std::thread::spawn(move || {
        let mut kept = vec![];
        if let Some(mut pipe) = pipe {
            // A pipe breaks only when the tool dies, and the exit status reports that better.
            let _ = pipe
                .by_ref()
                .take(TOOL_OUTPUT_BYTES_MAX)
                .read_to_end(&mut kept);
            let _ = io::copy(&mut pipe, &mut io::sink());
        }
        kept
    })
}

/// Returns the program of a command, and its arguments.
pub fn split(command: &[OsString]) -> io::Result<(&Path, &[OsString])> {
    let (program, arguments) = command
        .split_first()
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "the command is empty"))?;
    Ok((Path::new(program), arguments))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_tool_that_does_not_wait_for_its_reader_loses_no_output() {
        let command =
            ["dd", "if=/dev/zero", "bs=1M", "count=1", "oflag=nonblock"].map(OsString::from);
        assert_eq!(
            run_tool(&command, &[], Duration::from_secs(60))
                .unwrap()
                .stdout
                .len(),
            1 << 20
        );
    }

    #[test]
    fn converters_have_no_privileges_and_no_network() {
        let (shown, output) = io::pipe().unwrap();
        let files = ["/proc/self/status", "/proc/self/net/fib_trie"];
        let tool = Converter::start(
            "cat",
            &files,
            File::open("/dev/null").unwrap(),
            output.into(),
        )
        .unwrap();
        let shown = io::read_to_string(shown).unwrap();
        tool.finish().unwrap().unwrap();
        assert!(
            shown.contains("CapEff:\t0000000000000000") && shown.contains("NoNewPrivs:\t1"),
            "{shown}"
        );
        assert!(
            !shown.contains("Uid:\t0") && !shown.contains("127.0.0.1"),
            "{shown}"
        );
    }
}
