//! Provides the headers that authenticate a request.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use google_cloud_auth::build_errors::Error as BuildError;
use google_cloud_auth::credentials::{Builder, CacheableResource, Credentials};
use google_cloud_auth::errors::CredentialsError;
use outbox_core::unstable::causes;
use outbox_core::{ErrorKind, PublishError};
use parking_lot::Mutex;
use reqwest::header::HeaderMap;
use tokio::time::Instant;

/// Where a publisher's credentials come from.
pub(crate) enum Authentication {
    /// An emulator needs none.
    Anonymous,
    /// Application Default Credentials, if they have been loaded.
    Default(Mutex<Option<Loaded>>),
    /// The application's own.
    Given(Credentials),
}

pub(crate) struct Loaded {
    credentials: Credentials,
    at: Instant,
}

impl Authentication {
    /// Returns the headers for a request. Google's library caches and refreshes the token.
    pub(crate) async fn headers(&self) -> Result<HeaderMap, PublishError> {
        let credentials = match self {
            Self::Anonymous => return Ok(HeaderMap::new()),
            Self::Default(loaded) => default_credentials(loaded)?,
            Self::Given(credentials) => credentials.clone(),
        };

        match credentials.headers(Default::default()).await {
            Ok(CacheableResource::New { data, .. }) => Ok(data),
            Ok(CacheableResource::NotModified) => Err(unavailable("the Google credentials returned no headers")),
            Err(error) => {
                // After a permanent error, the library never asks for a token again.
                if !error.is_transient() {
                    self.forget();
                }
                Err(self.token_error(error))
            }
        }
    }

    /// Keeps the library's error only if a request for the token failed. The others come from reading or parsing the
    /// credentials, and can list the bytes of a key.
    fn token_error(&self, error: CredentialsError) -> PublishError {
        const CONTEXT: &str = "cannot get a token for the Google credentials";

        let request = causes(&error).find_map(|cause| cause.downcast_ref::<reqwest::Error>());
        if request.is_some_and(|request| !request.is_decode() && !request.is_builder()) {
            return unavailable(CONTEXT).with_source(error);
        }

        if let Some(unreadable) = causes(&error).find_map(|cause| cause.downcast_ref::<io::Error>()) {
            return unavailable(format!("{CONTEXT}: cannot use their `credential_source`: {}", unreadable.kind()));
        }

        let place = match self {
            Self::Default(_) => "the file that GOOGLE_APPLICATION_CREDENTIALS names",
            Self::Anonymous | Self::Given(_) => "the credentials",
        };
        unavailable(format!(
            "{CONTEXT}: a key or token is malformed; in {place}, check that `private_key` is whole and that its line \
             breaks are escaped only once, or check the token from `credential_source`"
        ))
    }

    /// Makes the next request load the default credentials again, which picks up a replaced file.
    pub(crate) fn forget(&self) {
        self.forget_if_older_than(Duration::ZERO);
    }

    pub(crate) fn forget_if_older_than(&self, age: Duration) {
        if let Self::Default(loaded) = self {
            loaded.lock().take_if(|loaded| loaded.at.elapsed() >= age);
        }
    }
}

fn default_credentials(loaded: &Mutex<Option<Loaded>>) -> Result<Credentials, PublishError> {
    let mut loaded = loaded.lock();
    if let Some(Loaded { credentials, .. }) = &*loaded {
        return Ok(credentials.clone());
    }

    // Google's library panics without a default provider. This does nothing if the application has installed one.
    let _ = Arc::unwrap_or_clone(outbox_tls::ring()).install_default();

    // Ask for no scope, as Google's clients do. A `gcloud` login is refused any scope that it was not granted by name.
    let credentials = Builder::default().build().map_err(|error| unloadable(&error))?;
    *loaded = Some(Loaded { credentials: credentials.clone(), at: Instant::now() });
    Ok(credentials)
}

/// Omits the library's message, which can quote a key: from the file, or from a variable that was set to its content.
fn unloadable(error: &BuildError) -> PublishError {
    let cause = if error.is_loading() { "is missing or unreadable" } else { "is not a supported credentials file" };

    unavailable(format!(
        "cannot load Application Default Credentials: the file that GOOGLE_APPLICATION_CREDENTIALS names, or else \
         that of `gcloud auth application-default login`, {cause}"
    ))
}

fn unavailable(detail: impl Into<String>) -> PublishError {
    PublishError::new(ErrorKind::Unavailable, detail)
}
