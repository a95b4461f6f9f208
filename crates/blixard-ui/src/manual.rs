//! Serves the users' manual below `/manual/`, because a cluster may have no internet access.
//!
//! `build.rs` embeds the pages and pictures of `docs/`. Each file keeps its path, so relative links work unchanged. The
//! manual is public and needs no session. The pages for contributors are not embedded.

use std::collections::HashMap;

use axum::response::{Html, IntoResponse, Redirect, Response};
use http::StatusCode;
use http::header::CONTENT_TYPE;
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd, html};

const PAGES: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/pages.rs"));
const PICTURES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/pictures.rs"));
const FRAME: &str = include_str!("../assets/manual.html");
const SUMMARY: &str = "SUMMARY.md";
const MISSING_PAGE: &str = "# No such page\n\nThe manual of this release has no such page.";

/// Returns the response for a path of a URL, or `None` if the path is outside the manual.
pub(crate) fn find(path: &str) -> Option<Response> {
    if path == "/manual" || path == "/manual/" {
        return Some(Redirect::temporary("/manual/dashboard.md").into_response());
    }
    let name = path.strip_prefix("/manual/")?;
    if let Some(picture) = embedded(PICTURES, name) {
        return Some(([(CONTENT_TYPE, "image/png")], picture).into_response());
    }
    Some(match embedded(PAGES, name) {
        Some(markdown) => Html(document(name, markdown)).into_response(),
        None => (StatusCode::NOT_FOUND, Html(document(name, MISSING_PAGE))).into_response(),
    })
}

fn embedded<T: Copy>(files: &[(&str, T)], wanted: &str) -> Option<T> {
    let (_, content) = files.iter().find(|(name, _)| *name == wanted)?;
    Some(*content)
}

/// Returns a whole HTML document: a page beside the table of contents.
fn document(name: &str, markdown: &str) -> String {
    let heading = markdown.lines().next().unwrap_or_default();
    let title = escape(heading.trim_start_matches(['#', ' ']));
    // The page comes last, because its text may contain the other placeholders.
    FRAME
        .replacen("{title}", &title, 1)
        .replacen("{contents}", &contents(name), 1)
        .replacen("{page}", &render(markdown), 1)
}

fn escape(text: &str) -> String {
    let mut escaped = String::new();
    html::push_html(&mut escaped, [Event::Text(text.into())].into_iter());
    escaped
}

/// Returns the links to the embedded pages, in the order and under the headings of the summary.
fn contents(shown_page: &str) -> String {
    let mut links = String::new();
    // A heading appears only when an embedded page follows it.
    let mut heading = None;
    for line in embedded(PAGES, SUMMARY).unwrap_or_default().lines() {
        if let Some(title) = line.strip_prefix("# ") {
            heading = Some(title);
        }
        let Some((title, page)) = summary_link(line) else {
            continue;
        };
        if embedded(PAGES, page).is_none() {
            continue;
        }

        if let Some(heading) = heading.take() {
            links.extend(["<h2>", &escape(heading), "</h2>\n"]);
        }
        let mark = if page == shown_page {
            " aria-current=\"page\""
        } else {
            ""
        };
        links.extend(["<a href=\"/manual/", page, "\"", mark, ">"]);
        links.extend([&escape(title), "</a>\n"]);
    }
    links
}

/// Returns the title and the page of a line such as `- [Title](page.md)`.
fn summary_link(line: &str) -> Option<(&str, &str)> {
    let (_, link) = line.split_once('[')?;
    link.trim_end().strip_suffix(')')?.split_once("](")
}

/// Converts Markdown to HTML. Raw HTML becomes text, and so does a link that would lead nowhere.
fn render(markdown: &str) -> String {
    let mut events = Vec::new();
    // For each open link or picture: true if its tags are kept.
    let mut kept_tags = Vec::new();
    for event in Parser::new_ext(markdown, Options::ENABLE_TABLES) {
        let is_kept = match &event {
            Event::Start(Tag::Link { dest_url, .. }) => {
                kept_tags.push(is_reachable(dest_url));
                is_reachable(dest_url)
            }
            Event::Start(Tag::Image { dest_url, .. }) => {
                let exists = embedded(PICTURES, dest_url).is_some();
                kept_tags.push(exists);
                exists
            }
            Event::End(TagEnd::Link | TagEnd::Image) => kept_tags.pop() == Some(true),
            _ => true,
        };
        match event {
            Event::Html(text) | Event::InlineHtml(text) => events.push(Event::Text(text)),
            event if is_kept => events.push(event),
            _ => {}
        }
    }
    add_anchors(&mut events);

    let mut page = String::new();
    html::push_html(&mut page, events.into_iter());
    page
}

fn is_reachable(link: &str) -> bool {
    let file = link.split('#').next().unwrap_or_default();
    let is_embedded = embedded(PAGES, file).is_some() || embedded(PICTURES, file).is_some();
    file.is_empty() || is_embedded || link.starts_with("https://")
}

/// Gives each heading the id that GitHub and mdBook give it, because the links of the manual use these ids.
fn add_anchors(events: &mut [Event<'_>]) {
    let mut uses: HashMap<String, usize> = HashMap::new();
    for index in 0..events.len() {
        let (Event::Start(Tag::Heading { id, .. }), rest) = events[index..]
            .split_first_mut()
            .expect("the index is within the slice")
        else {
            continue;
        };
        let anchor = anchor_of(rest);
        let earlier_uses = uses.entry(anchor.clone()).or_default();
        *id = Some(match *earlier_uses {
            0 => anchor.into(),
            count => format!("{anchor}-{count}").into(),
        });
        *earlier_uses += 1;
    }
}

/// Returns the anchor of the heading whose content begins these events.
fn anchor_of(events: &[Event<'_>]) -> String {
    let mut title = String::new();
    for event in events {
        match event {
            Event::Text(text) | Event::Code(text) => title.push_str(text),
            Event::End(TagEnd::Heading(_)) => break,
            _ => {}
        }
    }
    title.retain(|letter| letter.is_alphanumeric() || "-_ ".contains(letter));
    title.to_lowercase().replace(' ', "-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raw_html_stays_text() {
        let page = render("<script>alert(1)</script>\n\nA <b onclick=x>word</b>.");
        assert!(!page.contains("<script") && !page.contains("<b "), "{page}");
        assert!(page.contains("&lt;b onclick=x&gt;word"), "{page}");
    }

    #[test]
    fn only_links_that_lead_somewhere_stay_links() {
        assert_eq!(
            render("[a](trash.md#x) [b](decisions/README.md) [c](javascript:x) ![d](none.png)"),
            "<p><a href=\"trash.md#x\">a</a> b c d</p>\n"
        );
        assert!(!contents("vms.md").contains("decisions/"));
    }

    #[test]
    fn headings_have_the_anchors_that_links_use() {
        assert_eq!(
            render("## A VM's `--ha` flag\n## Limits\n## Limits"),
            "<h2 id=\"a-vms---ha-flag\">A VM's <code>--ha</code> flag</h2>\n\
             <h2 id=\"limits\">Limits</h2>\n<h2 id=\"limits-1\">Limits</h2>\n"
        );
    }

    #[test]
    fn each_page_that_a_script_names_is_embedded() {
        let scripts = crate::assets::FILES.iter();
        let texts = scripts.flat_map(|(_, script)| script.split('"'));
        let pages = Vec::from_iter(texts.filter(|text| text.ends_with(".md")));
        assert!(pages.len() > 20, "{pages:?}");
        for page in pages {
            assert!(embedded(PAGES, page).is_some(), "{page}");
        }
    }
}
