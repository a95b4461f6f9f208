//! Times requests at a fixed rate. h2load cannot: it sends those of 10 ms in one burst.

use std::io::Write;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use rustix::thread::{CpuSet, sched_setaffinity};

use super::servers::PAGE_END;
use super::tls::{Connector, TlsStream, read_until};
use super::{OTHERS_CPU, PAGES};
use crate::latency::{self, Latency};
use crate::site::Site;

pub(super) const REQUESTS_PER_S: u32 = 1000;
/// The connections take turns, so that a slow response does not hold back the next request.
const CONNECTIONS: usize = 10;

pub(super) fn measure(site: &Site, port: u16, time: Duration) -> Result<Latency> {
    let connector = Connector::new(site, PAGES, port)?;
    let client = site.host(1)?;
    let times = site.lab.on(client.host, || {
        let mut processors = CpuSet::new();
        processors.set(OTHERS_CPU);
        sched_setaffinity(None, &processors)?;

        let mut streams = Vec::new();
        for _ in 0..CONNECTIONS {
            let mut stream = connector.connect(client.address)?;
            get_page(&mut stream)?;
            streams.push(stream);
        }
        let schedule = latency::schedule(Duration::from_secs(1) / REQUESTS_PER_S, time);
        request_in_turns(streams, &schedule)
    })??;
    Latency::of(times)
}

fn request_in_turns(streams: Vec<TlsStream>, schedule: &[Instant]) -> Result<Vec<Duration>> {
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for (index, mut stream) in streams.into_iter().enumerate() {
            threads.push(scope.spawn(move || {
                let mut times = Vec::new();
                for due in schedule[index..].iter().step_by(CONNECTIONS) {
                    latency::sleep_until(*due);
                    get_page(&mut stream)?;
                    times.push(due.elapsed());
                }
                anyhow::Ok(times)
            }));
        }

        let mut all = Vec::new();
        for thread in threads {
            all.extend(thread.join().expect("a client does not panic")?);
        }
        Ok(all)
    })
}

fn get_page(stream: &mut TlsStream) -> Result<()> {
    stream.write_all(format!("GET / HTTP/1.1\r\nHost: {PAGES}\r\n\r\n").as_bytes())?;
    stream.flush()?;
    read_until(stream, PAGE_END.as_bytes())
}
