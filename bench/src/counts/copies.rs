//! Counts the bytes that a node copies in memory, and those that it reads, writes, sends and receives.
//!
//! The library `copies.c` replaces these functions of the C library in the node, and keeps its counts in a mapped
//! file. That works with a stripped program, and at nearly full speed. It does not see the copies that the compiler
//! has inlined, nor system calls that bypass the C library, as those of rustix do.

use super::preload;
use anyhow::{Context, Result, bail};
use std::fs;
use std::path::Path;

/// Bytes that a process has copied.
#[derive(Debug, Clone, Copy)]
pub(super) struct Copies {
    /// Bytes of `memcpy` and `memmove`.
    pub(super) memory_bytes: u64,
    /// Bytes to and from files, pipes and sockets.
    pub(super) kernel_bytes: u64,
}

/// Returns the command that runs a program with the library, which keeps its files in `dir`.
pub(super) fn wrapper(dir: &Path) -> Result<Vec<String>> {
    preload::wrapper(dir, include_str!("copies.c"))
}

impl Copies {
    /// Reads the counts of a process since its start.
    pub(super) fn read(dir: &Path, pid: u32) -> Result<Self> {
        let path = dir.join(format!("copies.{pid}"));
        let bytes = fs::read(&path).with_context(|| format!("read {}", path.display()))?;
        let ([memory_bytes, kernel_bytes], []) = bytes.as_chunks() else {
            bail!("{} does not have two counts", path.display());
        };
        Ok(Self {
            memory_bytes: u64::from_ne_bytes(*memory_bytes),
            kernel_bytes: u64::from_ne_bytes(*kernel_bytes),
        })
    }

    /// Returns the bytes since an earlier reading.
    pub(super) fn since(self, earlier: Self) -> Self {
        Self {
            memory_bytes: self.memory_bytes - earlier.memory_bytes,
            kernel_bytes: self.kernel_bytes - earlier.kernel_bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::process::Command;
    use xtask::process;

    /// Copies 1,200 bytes in memory, and 140 through the kernel. One call fails, and a child copies more.
    const PROGRAM: &str = r#"
        #define _GNU_SOURCE
        #include <stdlib.h>
        #include <string.h>
        #include <sys/socket.h>
        #include <unistd.h>
        int main(void) {
            static char from[1000] = "text", to[1000];
            memcpy(to, from, 1000);
            memmove(to + 1, to, 200);

            int pair[2];
            socketpair(AF_UNIX, SOCK_DGRAM, 0, pair);
            write(pair[0], from, 30);
            send(pair[0], from, 40, 0);
            write(-1, from, 500);
            struct iovec buffer = {from, 1000};
            struct mmsghdr messages[3] = {{{.msg_iov = &buffer, .msg_iovlen = 1}}};
            messages[1] = messages[2] = messages[0];
            int received = recvmmsg(pair[1], messages, 3, MSG_DONTWAIT, NULL);

            int status = system("test -z \"$LD_PRELOAD\" && head -c 9000 /dev/zero >/dev/null");
            return received != 2 || status != 0 || strcmp(to, "ttext") != 0;
        }"#;

    #[test]
    fn the_bytes_of_a_program_are_counted_without_those_of_its_children() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path();
        fs::write(dir.join("program.c"), PROGRAM).unwrap();
        let mut compile = Command::new("cc");
        compile.args(["-fno-builtin", "-o", "program", "program.c"]);
        process::output(compile.current_dir(dir)).unwrap();

        let wrapper = wrapper(dir).unwrap();
        let mut command = Command::new(&wrapper[0]);
        command.args(&wrapper[1..]).arg(dir.join("program"));
        let mut program = command.spawn().unwrap();
        assert!(program.wait().unwrap().success());

        let copies = Copies::read(dir, program.id()).unwrap();
        assert_eq!(copies.memory_bytes, 1200);
        assert_eq!(copies.kernel_bytes, 140);
    }
}
