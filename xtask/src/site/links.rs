//! Finds the links of a built site that lead to no file, or to no heading.

use anyhow::Result;
use std::fs;
use std::path::{Path, PathBuf};

/// Returns each such link, after the path of its page.
pub(super) fn broken(site: &Path) -> Result<Vec<String>> {
    let mut broken = Vec::new();
    for page in pages(site)? {
        let html = fs::read_to_string(&page)?;
        let Some((_, content)) = html.split_once("<main>") else {
            continue;
        };
        let content = content.split("</main>").next().unwrap_or_default();
        for start in [" href=\"", " src=\""] {
            let links = content.split(start).skip(1);
            for link in links.filter_map(|rest| rest.split('"').next()) {
                if !link.contains("://") && !exists(&page, link) {
                    broken.push(format!("{}: {link}", page.strip_prefix(site)?.display()));
                }
            }
        }
    }
    Ok(broken)
}

fn exists(page: &Path, link: &str) -> bool {
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = match path {
        "" => page.to_owned(),
        _ => page.with_file_name(path),
    };
    match anchor {
        "" => target.exists(),
        _ => {
            fs::read_to_string(target).is_ok_and(|html| html.contains(&format!(" id=\"{anchor}\"")))
        }
    }
}

fn pages(folder: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(pages(&path)?);
        } else if path
            .extension()
            .is_some_and(|extension| extension == "html")
        {
            found.push(path);
        }
    }
    Ok(found)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn missing_files_and_headings_are_found() {
        let site = tempfile::tempdir().unwrap();
        let links = [
            "#top",
            "a.html#top",
            "a.html#end",
            "b.html",
            "https://example.org/b.html",
        ];
        let links = links.map(|link| format!("<a href=\"{link}\">")).concat();
        let html = format!("<main><h1 id=\"top\">{links}</main><a href=\"menu.html\">");
        fs::write(site.path().join("a.html"), html).unwrap();
        assert_eq!(
            broken(site.path()).unwrap(),
            ["a.html: a.html#end", "a.html: b.html"]
        );
    }
}
