//! Reads from the OVF descriptor of an appliance which files hold its disks.

use xml::reader::{EventReader, XmlEvent};

/// File that holds a disk.
pub(super) struct DiskFile {
    pub(super) name: String,
    pub(super) bytes: Option<u64>,
}

/// Returns the files of the disks, as far as the text is valid XML.
pub(super) fn disk_files(text: &str) -> Vec<DiskFile> {
    let mut files = Vec::new();
    let mut disk_ids = std::collections::HashSet::new();
    for event in EventReader::from_str(text)
        .into_iter()
        .map_while(Result::ok)
    {
        let XmlEvent::StartElement {
            name, attributes, ..
        } = event
        else {
            continue;
        };
        let attribute = |wanted: &str| {
            attributes
                .iter()
                .find(|attribute| attribute.name.local_name == wanted)
                .map(|found| found.value.clone())
        };
        match name.local_name.as_str() {
            "File" => {
                let bytes = attribute("size").and_then(|size| size.parse().ok());
                files.extend(
                    attribute("id").zip(attribute("href").map(|name| DiskFile { name, bytes })),
                );
            }
            // A disk without a file begins empty.
            "Disk" => disk_ids.extend(attribute("fileRef")),
            _ => {}
        }
    }
    files
        .into_iter()
        .filter(|(id, _)| disk_ids.contains(id))
        .map(|(_, file)| file)
        .collect()
}
