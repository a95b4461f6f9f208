//! Carries the memory of a suspended guest between its file and a socket of the hypervisor.
//!
//! QEMU 11 refuses to migrate through the descriptor of a plain file, and QEMU before 8.2 has no other way to address a
//! file. Every version takes a socket. As the guard writes the file itself, it also sees the real error of a failed
//! write.

use std::fs::File;
use std::io::{self, BufReader};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::thread::{self, JoinHandle};

/// About the size of a socket's buffer.
const BUFFER_BYTES: usize = 256 << 10;

/// Returns a socket from which the content of a file can be read.
pub(super) fn read_from(file: File) -> io::Result<UnixStream> {
    let (mut ours, theirs) = UnixStream::pair()?;
    // After an error, the hypervisor rejects the incomplete stream.
    thread::Builder::new()
        .name("load".into())
        .spawn(move || io::copy(&mut BufReader::with_capacity(BUFFER_BYTES, file), &mut ours))?;
    Ok(theirs)
}

/// Thread that writes a file.
pub(super) struct Writer {
    socket: UnixStream,
    thread: JoinHandle<io::Result<File>>,
}

impl Writer {
    /// Starts the thread. Returns the socket for the hypervisor.
    pub(super) fn start(file: File) -> io::Result<(Self, UnixStream)> {
        let (socket, theirs) = UnixStream::pair()?;
        let input = socket.try_clone()?;
        let thread = thread::Builder::new()
            .name("save".into())
            .spawn(move || save(&input, file))?;
        Ok((Self { socket, thread }, theirs))
    }

    /// Writes what the hypervisor has sent so far, and returns the file. It does not wait for the hypervisor.
    pub(super) fn finish(self) -> io::Result<File> {
        self.socket.shutdown(Shutdown::Read)?;
        self.thread
            .join()
            .map_err(|_| io::Error::other("its thread has panicked"))?
    }
}

/// Copies all data of a socket to a file, and returns the file.
fn save(input: &UnixStream, mut file: File) -> io::Result<File> {
    let mut reader = BufReader::with_capacity(BUFFER_BYTES, input);
    if let Err(error) = io::copy(&mut reader, &mut file) {
        // The hypervisor would wait for room in the socket for ever.
        input.shutdown(Shutdown::Both)?;
        return Err(error);
    }
    Ok(file)
}
