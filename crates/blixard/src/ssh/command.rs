//! Command lines for the guest's shell. They use only what POSIX shells, busybox and util-linux have in common.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

use nix::sys::signal::Signal;

/// Runs the line `$1` in the user's shell, and stays its parent. ssh reports every death by a signal as 255, but this
/// shell turns it into 128 + N. The shell's own messages about the signal go nowhere.
const PARENT: &str = r#"trap : HUP INT QUIT TERM; exec 3>&2 2>/dev/null; (exec "${SHELL:-sh}" -c "$1" 2>&3 3>&-); exit $?"#;
/// Runs the line `$2` as user `$1`. Prefers `runuser`, because `su` of util-linux starts a new session, which gets no
/// signals. The VM of a container has its own program `as-user`, because its image may have neither `runuser` nor `su`.
const AS_USER: &str = r#"test -x /.blixard/libexec/as-user && exec /.blixard/libexec/as-user "$1" "$2"; command -v runuser >/dev/null && exec runuser -u "$1" -- /bin/sh -c "$2"; exec su -s /bin/sh -c "$2" "$1""#;
/// Exit code of a shell for a command that cannot be run.
const CANNOT_RUN: u8 = 126;

/// A command line for the guest's shell.
pub(super) struct GuestCommand {
    line: Vec<u8>,
    /// True if the command is a single word with a slash that a shell would split or expand, such as `/opt/my app/run`.
    /// If a file has exactly this path, the guest runs that file instead of the line.
    may_be_path: bool,
    /// Commands that run before the line.
    setup: Vec<u8>,
    user: Option<String>,
}

impl GuestCommand {
    /// Takes a single word as a command line, and several as a program with its arguments.
    pub(super) fn of_words(words: &[OsString]) -> Option<Self> {
        let line = match words {
            [] => return None,
            [line] => line.as_bytes().to_vec(),
            words => join(words.iter().map(|word| word.as_bytes())),
        };
        let may_be_path = words.len() == 1 && line.contains(&b'/') && quoted_bytes(&line) != line;
        Some(Self {
            line,
            may_be_path,
            setup: Vec::new(),
            user: None,
        })
    }

    /// Sets the variables, the folder and the user of the command.
    pub(super) fn with(
        mut self,
        variables: &[OsString],
        folder: Option<&Path>,
        user: Option<String>,
    ) -> Self {
        if user.is_some() {
            // Other users cannot enter the home folder of root. In a container, they stay in the workload's folder.
            self.setup
                .extend(b"test -d /.blixard/libexec || cd 2>/dev/null || cd /; ");
        }
        if let Some(folder) = folder {
            let folder = quoted_bytes(Path::new(".").join(folder).as_os_str().as_bytes());
            self.setup.extend(
                [
                    b"cd ",
                    &folder[..],
                    format!(" || exit {CANNOT_RUN}; ").as_bytes(),
                ]
                .concat(),
            );
        }
        for variable in variables {
            self.setup
                .extend([b"export ", &quoted_bytes(variable.as_bytes())[..], b"; "].concat());
        }
        Self { user, ..self }
    }

    /// Returns the line that ssh sends.
    pub(super) fn line(&self, has_posix_shell: bool) -> OsString {
        let mut line = self.setup.clone();
        if self.may_be_path && has_posix_shell {
            let path = quoted_bytes(&self.line);
            line.extend([b"test -f ", &path[..], b" && exec ", &path, b"; "].concat());
        }
        line.extend(&self.line);

        if let Some(user) = &self.user {
            line = join([
                &b"exec"[..],
                b"sh",
                b"-c",
                AS_USER.as_bytes(),
                b"sh",
                user.as_bytes(),
                &line,
            ]);
        }
        if has_posix_shell {
            line = join([&b"exec"[..], b"sh", b"-c", PARENT.as_bytes(), b"sh", &line]);
        }
        OsString::from_vec(line)
    }
}

/// Returns a command line that sends a signal to the commands of all other sessions of the same ssh connection. That
/// line fails if no command got the signal.
///
/// OpenSSH's client cannot send signals. The server starts each session as its own child, with its own process group.
pub(super) fn signal_others(signal: Signal) -> String {
    let name = signal.as_str().trim_start_matches("SIG");
    let script = format!(
        r#"code=1; for file in $(grep -ls "^PPid:[[:space:]]*$PPID$" /proc/[0-9]*/status); do pid=${{file#/proc/}}; pid=${{pid%/*}}; [ $pid != $$ ] && kill -{name} -$pid && code=0; done; exit $code"#
    );
    format!("exec sh -c {}", quoted(&script))
}

fn join<'a>(words: impl IntoIterator<Item = &'a [u8]>) -> Vec<u8> {
    words
        .into_iter()
        .map(quoted_bytes)
        .collect::<Vec<_>>()
        .join(&b' ')
}

/// Quotes a word for a shell, unless it is plain.
pub(super) fn quoted(word: &str) -> String {
    OsStr::from_bytes(&quoted_bytes(word.as_bytes()))
        .to_string_lossy()
        .into_owned()
}

fn quoted_bytes(word: &[u8]) -> Vec<u8> {
    if !word.is_empty()
        && word
            .iter()
            .all(|byte| byte.is_ascii_alphanumeric() || b"_-./:,+@".contains(byte))
    {
        return word.to_vec();
    }
    let mut quoted = vec![b'\''];
    for byte in word {
        match byte {
            // Between single quotes, fish reads a backslash as an escape.
            b'\'' | b'\\' => quoted.extend([b'\'', b'\\', *byte, b'\'']),
            _ => quoted.push(*byte),
        }
    }
    quoted.push(b'\'');
    quoted
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::process::{Command, Output};

    use super::*;

    fn run(command: &GuestCommand) -> Output {
        Command::new("sh")
            .arg("-c")
            .arg(command.line(true))
            .env("SHELL", "/bin/sh")
            .output()
            .unwrap()
    }

    fn of(words: &[&str]) -> GuestCommand {
        GuestCommand::of_words(&words.iter().map(OsString::from).collect::<Vec<_>>()).unwrap()
    }

    #[test]
    fn several_words_arrive_unchanged() {
        let words = [
            "plain",
            "",
            "two words",
            "it's",
            "$(false)",
            "a\nb",
            "*",
            "~",
            "A=1",
            "\\",
            "\"grüße\"",
        ];
        let printed = run(&of(&[&["printf", "[%s]"], &words[..]].concat())).stdout;
        assert_eq!(
            String::from_utf8(printed).unwrap(),
            words.map(|word| format!("[{word}]")).concat()
        );
    }

    #[test]
    fn a_single_word_is_a_line_unless_it_names_a_program() {
        assert_eq!(run(&of(&["echo /a/b | tr a x"])).stdout, b"/x/b\n");
        let folder = tempfile::tempdir().unwrap();
        let program = folder.path().join("my echo");
        std::os::unix::fs::symlink("/bin/sh", &program).unwrap();
        assert_eq!(
            run(&of(&[program.to_str().unwrap()])).status.code(),
            Some(0)
        );
    }

    #[test]
    fn a_signal_becomes_an_exit_code_without_a_message() {
        let ended = run(&of(&["echo last >&2; kill -KILL $$"]));
        assert_eq!(
            (ended.status.code(), &ended.stderr[..]),
            (Some(137), &b"last\n"[..])
        );
    }
}
