//! Sends TCP and UDP between two namespaces, and measures it.

use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use blixard_lab::Lab;
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{RcvBufForce, TcpCongestion};

use crate::latency::{self, Latency};
use crate::site::End;

pub(super) const PORT: u16 = 5001;
const TIMEOUT: Duration = Duration::from_secs(20);
const PING_INTERVAL: Duration = Duration::from_millis(100);
/// Time after which no more datagrams are expected.
const SILENCE: Duration = Duration::from_secs(1);

fn mbit_per_s(bytes: usize, begun: Instant) -> f64 {
    bytes as f64 * 8e-6 / begun.elapsed().as_secs_f64()
}

/// Reads for a time, and returns the rate in Mbit/s. Unread data then resets the sender.
pub(super) fn receive(mut stream: TcpStream, time: Duration) -> io::Result<f64> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut buffer = vec![0; 1 << 18];
    let mut bytes = 0;
    let begun = Instant::now();
    while begun.elapsed() < time {
        bytes += stream.read(&mut buffer)?;
    }
    Ok(mbit_per_s(bytes, begun))
}

/// Writes for a time, waits until the receiver has read all, and returns the rate in Mbit/s.
pub(super) fn send_to_the_end(mut stream: TcpStream, time: Duration) -> io::Result<f64> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    let buffer = vec![7; 1 << 18];
    let mut bytes = 0;
    let begun = Instant::now();
    while begun.elapsed() < time {
        bytes += stream.write(&buffer)?;
    }
    stream.shutdown(Shutdown::Write)?;
    io::copy(&mut stream, &mut io::sink()).map(|_| mbit_per_s(bytes, begun))
}

/// Measures one TCP connection with a congestion control, in Mbit/s. The time includes its slow start.
pub(super) fn tcp(lab: &Lab, from: End, to: End, algorithm: &str, time: Duration) -> Result<f64> {
    let listener = lab
        .on(to.host, || TcpListener::bind((to.address, PORT)))?
        .context("listen")?;
    let sender = lab
        .on(from.host, || {
            TcpStream::connect_timeout(&(to.address, PORT).into(), TIMEOUT)
        })?
        .context("connect")?;
    setsockopt(&sender, TcpCongestion, &OsString::from(algorithm))
        .with_context(|| format!("use {algorithm}"))?;
    thread::scope(|scope| {
        scope.spawn(|| while (&sender).write_all(&[7; 1 << 18]).is_ok() {});
        let rate = listener
            .accept()
            .and_then(|(stream, _)| receive(stream, time));
        // The receiver's reset may be lost, or may have come already.
        let _ = sender.shutdown(Shutdown::Both);
        rate.context("receive")
    })
}

fn udp_pair(lab: &Lab, [from, to]: [End; 2]) -> Result<[UdpSocket; 2]> {
    let client = lab.on(from.host, || UdpSocket::bind((from.address, 0)))??;
    let server = lab.on(to.host, || UdpSocket::bind((to.address, 0)))??;
    client.connect(server.local_addr()?)?;
    server.connect(client.local_addr()?)?;
    client.set_read_timeout(Some(SILENCE))?;
    server.set_read_timeout(Some(SILENCE))?;
    Ok([client, server])
}

/// Round trips of datagrams at a fixed rate.
pub(super) struct Pings {
    pub(super) answered: Latency,
    pub(super) lost_percent: f64,
}

/// Measures round trips while a TCP connection fills the path. Each datagram carries its number.
pub(super) fn busy_pings(lab: &Lab, ends: [End; 2], time: Duration) -> Result<Pings> {
    let [client, server] = udp_pair(lab, ends)?;
    let schedule = latency::schedule(PING_INTERVAL, time);
    let last_answer = Instant::now() + time + SILENCE;
    let for_each_number = |socket: &UdpSocket, take: &mut dyn FnMut(usize)| {
        let mut number = [0; size_of::<usize>()];
        while Instant::now() < last_answer {
            if socket.recv(&mut number).is_ok() {
                take(usize::from_le_bytes(number));
            }
        }
    };
    // A datagram that cannot be sent counts as lost.
    let send = |socket: &UdpSocket, number: usize| drop(socket.send(&number.to_le_bytes()));

    let mut times = Vec::new();
    thread::scope(|scope| {
        let transfer = scope.spawn(|| tcp(lab, ends[0], ends[1], "cubic", time));
        scope.spawn(|| for_each_number(&server, &mut |number| send(&server, number)));
        scope.spawn(|| {
            for (number, due) in schedule.iter().enumerate() {
                latency::sleep_until(*due);
                send(&client, number);
            }
        });
        for_each_number(&client, &mut |number| {
            times.push(schedule[number].elapsed())
        });
        transfer.join().expect("the transfer does not panic")
    })?;
    Ok(Pings {
        lost_percent: 100.0 - 100.0 * times.len() as f64 / schedule.len() as f64,
        answered: Latency::of(times)?,
    })
}

/// Sends datagrams of 16 bytes at a rate, and returns the percentage that arrives.
pub(super) fn small_packets(lab: &Lab, ends: [End; 2], per_s: u32, time: Duration) -> Result<f64> {
    let [client, server] = udp_pair(lab, ends)?;
    setsockopt(&server, RcvBufForce, &(32 << 20))?;
    thread::scope(|scope| {
        let arrived = scope.spawn(|| std::iter::from_fn(|| server.recv(&mut [0; 16]).ok()).count());
        let mut sent = 0_u32;
        let begun = Instant::now();
        while begun.elapsed() < time {
            if f64::from(sent) > begun.elapsed().as_secs_f64() * f64::from(per_s) {
                thread::sleep(Duration::from_millis(1));
            }
            client.send(&[7; 16])?;
            sent += 1;
        }
        Ok(100.0 * arrived.join().expect("the receiver does not panic") as f64 / f64::from(sent))
    })
}
