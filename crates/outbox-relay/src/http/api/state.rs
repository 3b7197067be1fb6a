//! The state that all requests share: the outboxes, the authentication settings and the rate limit.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::{Extensions, StatusCode};

use super::access::{Access, Role};
use super::error::ApiError;
use super::limiter::{Limiter, ProbeCache};
use crate::admin::escape::excerpt;
use crate::http::auth::{Auth, User};
use crate::http::directory::{Directory, Outbox};

pub(super) const ONE_OUTBOX: &str = "outbox: this relay serves a single outbox, which has no name";
const NO_USER: &str = "the application has not authorized this request; sign in to it first";

/// State shared by all requests.
#[derive(Debug)]
pub(crate) struct Api {
    pub(crate) directory: Directory,
    auth: Auth,
    pub(super) limiter: Limiter,
    pub(super) probe_cache: ProbeCache,
}

impl Api {
    pub(crate) fn new(directory: Directory, auth: Auth) -> Self {
        Self { directory, auth, limiter: Limiter::new(), probe_cache: ProbeCache::default() }
    }

    /// Makes a request act on the outbox with this name.
    pub(crate) fn select(&self, request: &mut Request, name: &str) -> Result<(), ApiError> {
        if self.directory.is_single() {
            return Err(ApiError::new(StatusCode::NOT_FOUND, ONE_OUTBOX));
        }

        let Some(outbox) = self.directory.find(name) else {
            let text = format!("outbox: `{}` is not being served", excerpt(name));
            return Err(ApiError::new(StatusCode::NOT_FOUND, text));
        };

        request.extensions_mut().insert(Selected(Arc::new(outbox)));
        Ok(())
    }

    /// Returns the role of a request's sender.
    pub(crate) fn authorize(&self, request: &Request) -> Result<Role, ApiError> {
        match self.external_user(request)? {
            Some(user) => Ok(Role::of(user)),
            None => self.access().check(request.headers()),
        }
    }

    pub(crate) fn access(&self) -> Access<'_> {
        Access { token: self.auth.token.as_ref(), read_token: self.auth.read_token.as_ref() }
    }

    /// Returns the user whom the application has authenticated, or `None` if the router uses tokens. Fails if the
    /// application is responsible for authentication and has named no user.
    pub(crate) fn external_user<'a>(&self, request: &'a Request) -> Result<Option<&'a User>, ApiError> {
        if !self.auth.is_external {
            return Ok(None);
        }

        match request.extensions().get::<User>() {
            Some(user) => Ok(Some(user)),
            None => Err(ApiError::new(StatusCode::FORBIDDEN, NO_USER)),
        }
    }

    /// Returns the name of the [external user](Self::external_user) of a request that is already authorized.
    pub(super) fn external_user_name(&self, extensions: &Extensions) -> Option<String> {
        if !self.auth.is_external {
            return None;
        }
        extensions.get::<User>().map(|user| user.name.clone())
    }
}

/// A request extension: the outbox that the request names.
#[derive(Debug, Clone)]
pub(super) struct Selected(pub(super) Arc<Outbox>);
