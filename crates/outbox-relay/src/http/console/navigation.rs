//! The sidebar and the toolbar around each page of the console.
//!
//! Their links depend on where the page is, which its [`Scope`] says. With a service or tenants, the pages about all
//! outboxes are in the console's root, and those about one are in `outboxes/NAME/` below it.

use maud::{Html, html};
use outbox_pg::status::Count;

use super::session::User;
use super::widgets::{Icon, Tone, badge, nav_link, tally, text};
use crate::http::directory::Directory;

const SECTIONS: [Section; 5] = [
    Section { label: "Overview", icon: Icon::Pulse, page: "./", subpages: &[] },
    Section { label: "Events", icon: Icon::List, page: "events", subpages: &["event"] },
    Section { label: "Dead letters", icon: Icon::Archive, page: "dead-letters", subpages: &[] },
    Section { label: "Routes", icon: Icon::Fork, page: "routes", subpages: &["route", "route-change"] },
    Section { label: "Audit log", icon: Icon::Clock, page: "audit", subpages: &[] },
];

/// The user and the place in the console that the navigation shows.
pub(super) struct Navigation<'a> {
    pub(super) user: &'a User,
    pub(super) scope: Scope,
    /// The user's name for the outbox in the page's path.
    pub(super) outbox_name: Option<String>,
    /// The last segment of the current page's path, such as `events`, or `./` for an overview.
    pub(super) page: &'a str,
}

impl Navigation<'_> {
    pub(super) fn sidebar(&self, counts: Option<Counts>) -> Html {
        html! {
            nav.sidebar aria-label="Sections" {
                (brand())
                .sections {
                    @if self.scope != Scope::Only { (self.all_outboxes_link()) }
                    @if !self.scope.covers_all_outboxes() {
                        @for (index, section) in SECTIONS.iter().enumerate() { (section.link(index + 1, self.page, counts)) }
                    }
                }
            }
        }
    }

    pub(super) fn toolbar(&self) -> Html {
        html! {
            header.toolbar {
                @if let Some(name) = &self.outbox_name { strong.outbox title="Outbox" { (text(name)) } }
                (self.search_form())
                button #live hidden title="Turn live refresh on or off" {}
                button #theme aria-label="Switch theme" title="Switch theme" { (Icon::Moon) }
                @if !self.user.can_write() { (badge(Tone::Neutral, "Read-only")) }
                @if self.user.has_session { (self.sign_out_form()) }
            }
        }
    }

    /// Links to the page about all outboxes.
    fn all_outboxes_link(&self) -> Html {
        let label = match self.scope {
            Scope::Service | Scope::InService => "Service",
            _ => "All outboxes",
        };
        nav_link(&format!("./{}", self.scope.root()), self.scope.covers_all_outboxes(), html! { (Icon::Grid) (label) })
    }

    fn search_form(&self) -> Html {
        let (action, prompt) = match self.scope {
            Scope::List => ("./", "Find an outbox by name"),
            // A search from one outbox covers the whole service.
            Scope::InService => ("../../search", "Find by event or aggregate id"),
            _ => ("search", "Find by event or aggregate id"),
        };

        html! {
            form role="search" action=(action) {
                input #search type="search" name="q" required aria-keyshortcuts="/"
                    aria-label=(prompt) placeholder=(prompt);
            }
        }
    }

    fn sign_out_form(&self) -> Html {
        html! {
            @if let Some(name) = &self.user.name {
                form method="post" action={ (self.scope.root()) "logout" } {
                    button title={ "Signed in as " (name) } { "Sign out" }
                }
            }
        }
    }
}

/// The outboxes that a page is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// The console's only outbox.
    Only,
    /// The list of many outboxes.
    List,
    /// One of many outboxes.
    Outbox,
    /// All outboxes of a service.
    Service,
    /// One outbox of a service.
    InService,
}

impl Scope {
    /// `outbox` is the name in the page's path, if it has one. `directory` is the list of outboxes that are served.
    pub(super) const fn of(directory: &Directory, outbox: Option<&str>) -> Self {
        match outbox {
            Some(_) if directory.is_service() => Self::InService,
            Some(_) => Self::Outbox,
            None if directory.is_single() => Self::Only,
            None if directory.is_service() => Self::Service,
            None => Self::List,
        }
    }

    /// The relative path from the page to the console's root.
    pub(super) const fn root(self) -> &'static str {
        if matches!(self, Self::Outbox | Self::InService) { "../../" } else { "" }
    }

    /// Whether the page is about all of several outboxes. The sidebar then has no sections, which belong to one outbox.
    const fn covers_all_outboxes(self) -> bool {
        matches!(self, Self::List | Self::Service)
    }
}

/// The numbers beside the sidebar's sections.
#[derive(Debug, Clone, Copy)]
pub(super) struct Counts {
    pub(super) pending: Count,
    pub(super) dead_letters: Count,
}

/// An entry of the sidebar.
struct Section {
    label: &'static str,
    icon: Icon,
    /// The page that it links to.
    page: &'static str,
    /// The other pages on which it is highlighted.
    subpages: &'static [&'static str],
}

impl Section {
    /// `key` is the digit that opens the section.
    fn link(&self, key: usize, current_page: &str, counts: Option<Counts>) -> Html {
        let is_current = self.page == current_page || self.subpages.contains(&current_page);
        let count = match self.page {
            "events" => counts.map(|counts| counts.pending),
            "dead-letters" => counts.map(|counts| counts.dead_letters),
            _ => None,
        };
        html! {
            a href=(self.page) aria-current=[is_current.then_some("page")] aria-keyshortcuts=(key) {
                (self.icon) (self.label) (tally(count))
            }
        }
    }
}

pub(super) fn brand() -> Html {
    html! {
        a.brand href="./" {
            img src="icon.svg" width="28" height="28" alt="";
            "outbox"
        }
    }
}
