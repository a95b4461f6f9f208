//! The user's library of names, `blixard image search`, and the progress of downloads on this host.

use std::path::PathBuf;

use blixard_images::{Address, Downloader, Event, Found, Library};
use parking_lot::Mutex;

use crate::support::contexts::ContextFile;
use crate::support::output::{self, Output, Table};
use crate::support::progress::{ByteBar, StatusLine};

/// File name of the user's own list of image names and their URLs. The file is beside the file of contexts.
const FILE_NAME: &str = "images.toml";

/// Returns the path of the list of the user who runs this process.
pub(super) fn own_list() -> Option<PathBuf> {
    ContextFile::locate().map(|file| file.path().with_file_name(FILE_NAME))
}

/// Returns the library of that user. It prints its warnings.
pub(in crate::commands) fn library() -> Library {
    Library::new(downloader(), own_list())
}

/// Returns the settings for a download on this host, which show its progress on the terminal.
pub(in crate::commands) fn downloader() -> Downloader {
    let shown = Mutex::new(Shown::default());
    let downloader = Downloader::new(move |event| shown.lock().show(event));
    // A damaged file allows no plain HTTP. An import reads that file again, and reports the damage.
    let registries = Library::new(downloader.clone(), own_list()).plain_http_registries();
    downloader.with_plain_http_for(registries.unwrap_or_default())
}

#[derive(Default)]
struct Shown {
    bar: Option<ByteBar>,
    line: Option<StatusLine>,
}

impl Shown {
    fn bar(&mut self, name: &str, bytes_total: Option<u64>) -> &ByteBar {
        self.bar
            .get_or_insert_with(|| ByteBar::start(name, bytes_total))
    }

    fn begin_step(&mut self, text: &str) {
        self.line.insert(StatusLine::start()).set(text);
    }

    fn show(&mut self, event: Event<'_>) {
        match event {
            Event::Note(text) => output::note(&output::clean(text)),
            Event::Receiving {
                name,
                bytes_before,
                bytes_done,
                bytes_total,
            } => self.bar(name, bytes_total).set(bytes_done, bytes_before),
            Event::Sending {
                name,
                bytes_done,
                bytes_total,
            } => self.bar(name, bytes_total).set(bytes_done, 0),
            Event::Verifying(name) => self.begin_step(&format!("verifying {name}")),
            Event::Converting(step) => self.begin_step(step),
            Event::Working { step, bytes } => {
                let line = self.line.get_or_insert_with(StatusLine::start);
                line.set(&format!("{step}: {}", output::bytes(bytes)));
            }
            Event::Idle => {
                self.line = None;
                if let Some(bar) = self.bar.take() {
                    bar.remove();
                }
            }
        }
    }
}

/// Runs `blixard image search`.
pub(super) async fn search(word: Option<&str>, output: Output) -> anyhow::Result<()> {
    let word = word.unwrap_or_default().to_lowercase();
    let matches = |found: &Found| {
        format!("{} {}", found.name, found.description)
            .to_lowercase()
            .contains(&word)
    };
    let found: Vec<Found> = library().all().await?.into_iter().filter(matches).collect();

    let text = |found: &Vec<Found>| {
        let mut table = Table::new(&["NAME", "PUBLISHER", "MEMORY", "DISK", "DESCRIPTION"]);
        for Found {
            name,
            description,
            url,
            memory_mib,
            disk_mib,
            ..
        } in found
        {
            let url = Address::parse(url).ok();
            let host = url
                .as_ref()
                .and_then(|address| address.url().host_str())
                .unwrap_or_default();
            let [memory, disk] = [memory_mib, disk_mib]
                .map(|mib| mib.map_or_else(|| "-".to_owned(), output::mebibytes));
            table.row([name, &host, &memory, &disk, description]);
        }
        table.render()
    };
    output.show(&found, text, |found| {
        found.iter().map(|found| found.name.clone()).collect()
    })
}
