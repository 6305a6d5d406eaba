//! Shows the pages of the manual that an operator needs in an outage, or one section of the runbook, as HTML.

use axum::{Router, extract::Path, response::Html, routing::get};
use http::StatusCode;
use pulldown_cmark::{Event, HeadingLevel, Options, Parser, Tag, TagEnd, html::push_html};

/// The folder of the pages, and of the runbook's sections.
pub(super) const PATH: &str = "/docs/";

const RUNBOOK: &str = "runbook";

/// The names and the Markdown of the pages.
const PAGES: [(&str, &str); 3] = [
    (RUNBOOK, include_str!("../../../../docs/runbook.md")),
    ("failover", include_str!("../../../../docs/failover.md")),
    ("failures", include_str!("../../../../docs/failures.md")),
];

const FRAME: &str = include_str!("../../page/help.html");

pub(super) fn router<S: Clone + Send + Sync + 'static>() -> Router<S> {
    let show = async |Path(name): Path<String>| {
        let missing = (
            StatusCode::NOT_FOUND,
            "this node's release has no such page of help\n",
        );
        render(&name).map(Html).ok_or(missing)
    };
    Router::new().route(&format!("{PATH}{{name}}"), get(show))
}

/// `name` is that of a page, or else the anchor of a section of the runbook.
pub(crate) fn render(name: &str) -> Option<String> {
    let whole = PAGES.iter().find(|(page, _)| *page == name);
    let (page, text) = whole.unwrap_or(&PAGES[0]);
    let mut events: Vec<_> = Parser::new_ext(text, Options::ENABLE_TABLES).collect();
    let headings = add_anchors(&mut events);
    if whole.is_none() {
        let index = headings.iter().position(|heading| heading.anchor == name)?;
        let mut later = headings[index + 1..].iter();
        let next = later.find(|next| next.level <= headings[index].level);
        events.truncate(next.map_or(usize::MAX, |next| next.start));
        events.drain(..headings[index].start);
    }
    let mut html = String::new();
    push_html(&mut html, with_local_links(page, events).into_iter());
    Some(FRAME.replace("<!-- content -->", &html))
}

struct Heading {
    /// The index of its first event.
    start: usize,
    level: HeadingLevel,
    anchor: String,
}

/// Gives each heading the anchor that it has in the book.
fn add_anchors(events: &mut [Event<'_>]) -> Vec<Heading> {
    let mut headings = Vec::new();
    for start in 0..events.len() {
        let [Event::Start(Tag::Heading { level, id, .. }), rest @ ..] = &mut events[start..] else {
            continue;
        };
        let mut title = String::new();
        for event in rest.iter() {
            match event {
                Event::Text(text) | Event::Code(text) => title += text,
                Event::End(TagEnd::Heading(_)) => break,
                _ => {}
            }
        }
        title.retain(|c| c.is_alphanumeric() || " -_".contains(c));
        let anchor = title.to_lowercase().replace(' ', "-");
        *id = Some(anchor.clone().into());
        headings.push(Heading {
            start,
            level: *level,
            anchor,
        });
    }
    headings
}

/// Points the links at this port. A link to a page that the port lacks becomes the name of that page.
fn with_local_links<'a>(page: &str, events: Vec<Event<'a>>) -> Vec<Event<'a>> {
    let mut all = Vec::new();
    let mut absent = None;
    for mut event in events {
        match &mut event {
            Event::Start(Tag::Link { dest_url, .. }) if !dest_url.contains("://") => {
                let (file, anchor) = dest_url.split_once('#').unwrap_or((dest_url, ""));
                let target = if file.is_empty() {
                    page
                } else {
                    file.trim_end_matches(".md")
                };
                if PAGES.iter().all(|(known, _)| *known != target) {
                    absent = Some(format!(" (docs/{file})"));
                    continue;
                }
                *dest_url = format!("{target}#{anchor}").into();
            }
            // The description takes the place of an image.
            Event::Start(Tag::Image { .. }) | Event::End(TagEnd::Image) => continue,
            Event::End(TagEnd::Link) if let Some(name) = absent.take() => {
                event = Event::Text(name.into())
            }
            _ => {}
        }
        all.push(event);
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_link_leads_to_a_page_and_an_anchor_that_exist() {
        for (name, _) in PAGES {
            let html = render(name).unwrap();
            let (_, content) = html.split_once("<article").unwrap();
            let links = content
                .split("href=\"")
                .skip(1)
                .filter_map(|rest| rest.split('"').next());
            for link in links.filter(|link| !link.contains("://")) {
                let (page, anchor) = link.split_once('#').unwrap_or((link, ""));
                let target = render(page).unwrap_or_else(|| panic!("{name}: {link}"));
                assert!(
                    anchor.is_empty() || target.contains(&format!("id=\"{anchor}\"")),
                    "{name}: {link}"
                );
            }
        }
    }

    #[test]
    fn section_ends_before_the_next_one() {
        let html = render("lost-machines").unwrap();
        assert!(
            html.contains("<table>") && html.contains("(docs/backup.md)"),
            "{html}"
        );
        assert_eq!(html.matches("<h2").count(), 1);
        assert_eq!(render("no-such-section"), None);
    }
}
