//! Lists the pages and pictures of the manual, which `src/manual.rs` embeds.

use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

const DOCS: &str = "../../docs";

fn main() -> io::Result<()> {
    // Cargo follows the content of each embedded file by itself. A new page always gets a line in the summary, so
    // changes of other files below `docs/` need not cause a build.
    println!("cargo::rerun-if-changed={DOCS}/SUMMARY.md");
    println!("cargo::rerun-if-changed={DOCS}/pictures");

    let pages = list("", "md")?;
    let pictures = [list("", "png")?, list("pictures", "png")?].concat();
    let out_dir = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets it for a build script"));
    fs::write(out_dir.join("pages.rs"), table(&pages, "include_str"))?;
    fs::write(
        out_dir.join("pictures.rs"),
        table(&pictures, "include_bytes"),
    )
}

/// Returns the files of a folder that have an extension, as sorted paths below `docs/`.
fn list(folder: &str, extension: &str) -> io::Result<Vec<String>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(Path::new(DOCS).join(folder))? {
        let path = Path::new(folder).join(entry?.file_name());
        if path.extension() == Some(extension.as_ref()) {
            paths.push(path.display().to_string());
        }
    }
    paths.sort();
    Ok(paths)
}

/// Returns the Rust code of a slice with the path and the content of each file.
fn table(paths: &[String], include_macro: &str) -> String {
    let mut code = String::from("&[\n");
    for path in paths {
        let file = format!("/{DOCS}/{path}");
        let content = format!("{include_macro}!(concat!(env!(\"CARGO_MANIFEST_DIR\"), {file:?}))");
        writeln!(code, "({path:?}, {content}),").expect("a string takes any text");
    }
    code + "]"
}
