//! The middleware around every page of the console that needs an authorized user.
//!
//! It identifies the user, or shows the sign-in form. A request that can change something must
//! also come from the console's own forms, and from an operator. Afterwards, it renders the [`Page`] that the handler
//! has put into the response's extensions.

use std::sync::Arc;
use std::time::{Instant, SystemTime};

use axum::extract::{Request, State};
use axum::http::{StatusCode, Uri};
use axum::middleware::Next;
use axum::response::Response;

use super::layout::Page;
use super::navigation::{Navigation, Scope};
use super::session::{self, User};
use super::{login, names, outboxes};
use crate::http::api::{Api, ApiError, Role};

/// Authorizes a request and puts the navigation around the resulting [`Page`].
pub(super) async fn authenticated(State(api): State<Arc<Api>>, mut request: Request, next: Next) -> Response {
    let started = Instant::now();

    let target = relative_target(request.uri()).to_owned();
    let (outbox, page_target) = outboxes::split(&target);
    let scope = Scope::of(&api.directory, outbox.as_deref());

    let user = match identify(&api, &request) {
        Ok(user) => user,
        Err(error) if error.status == StatusCode::UNAUTHORIZED => return login::form(scope.root(), &target, "", None),
        Err(error) => return Page::from(error).render_without_navigation(),
    };

    let selected = outbox.as_deref().and_then(|name| api.directory.find(name));
    let outbox_name = selected.map(|selected| names::outbox(&api.directory, &selected));
    let navigation = Navigation { user: &user, scope, outbox_name, page: page_name(page_target) };
    if let Err(error) = admit(&api, &mut request, &user, outbox.as_deref()) {
        return Page::from(error).render_with_navigation(&navigation, started.elapsed());
    }

    let mut response = next.run(request).await;
    match response.extensions_mut().remove::<Page>() {
        Some(page) => page.render_with_navigation(&navigation, started.elapsed()),
        None => response,
    }
}

fn identify(api: &Api, request: &Request) -> Result<User, ApiError> {
    match api.external_user(request)? {
        Some(user) => Ok(User { role: Role::of(user), name: Some(user.name.clone()), has_session: false }),
        None => session::authenticate(&api.access(), request.headers(), SystemTime::now()),
    }
}

/// Checks that the user may send this request, and adds the user and the outbox to it for the handler.
fn admit(api: &Api, request: &mut Request, user: &User, outbox: Option<&str>) -> Result<(), ApiError> {
    if !request.method().is_safe() {
        session::require_same_origin(request.headers())?;
        user.role.require_write()?;
    }

    if let Some(outbox) = outbox {
        api.select(request, outbox)?;
    }
    request.extensions_mut().insert(user.clone());
    Ok(())
}

/// Returns the path and query of a request, relative to the console's root.
fn relative_target(uri: &Uri) -> &str {
    uri.path_and_query().and_then(|target| target.as_str().strip_prefix("/ui/")).unwrap_or_default()
}

/// Removes the query. A directory's first page is named `./`, as in links.
fn page_name(target: &str) -> &str {
    match target.split('?').next() {
        Some("") | None => "./",
        Some(name) => name,
    }
}
