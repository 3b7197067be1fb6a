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
use tokio::time::{Instant, timeout};

/// Limits renewals, because a denial is often meant, and can repeat for ever.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_secs(30);

/// Where a publisher's credentials come from.
pub(crate) enum Authentication {
    /// An emulator needs none.
    Anonymous,
    /// Application Default Credentials.
    Default(Arc<Mutex<Loaded>>),
    /// The application's own.
    Given(Credentials),
}

#[derive(Default)]
pub(crate) struct Loaded {
    /// `None` until a request needs them.
    credentials: Option<Credentials>,
    /// When [`Authentication::renew`] last started.
    renewed_at: Option<Instant>,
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
        if let Self::Default(loaded) = self {
            loaded.lock().credentials = None;
        }
    }

    /// Loads the default credentials again in the background. They replace the current ones only if they get a token
    /// within `limit`, so requests go on while the token service is down.
    pub(crate) fn renew(&self, limit: Duration) {
        let Self::Default(shared) = self else { return };

        let mut loaded = shared.lock();
        if loaded.renewed_at.is_some_and(|at| at.elapsed() < MIN_RENEWAL_INTERVAL) {
            return;
        }
        loaded.renewed_at = Some(Instant::now());

        let shared = Arc::clone(shared);
        tokio::spawn(async move {
            let Ok(credentials) = load() else { return };
            let has_token = matches!(timeout(limit, credentials.headers(Default::default())).await, Ok(Ok(_)));
            if has_token {
                shared.lock().credentials = Some(credentials);
            }
        });
    }
}

fn default_credentials(loaded: &Mutex<Loaded>) -> Result<Credentials, PublishError> {
    let mut loaded = loaded.lock();
    if let Some(credentials) = &loaded.credentials {
        return Ok(credentials.clone());
    }

    Ok(loaded.credentials.insert(load()?).clone())
}

fn load() -> Result<Credentials, PublishError> {
    // Google's library panics without a default provider.
    outbox_tls::install_provider();

    // Ask for no scope, as Google's clients do. A `gcloud` login is refused any scope that it was not granted by name.
    Builder::default().build().map_err(|error| unloadable(&error))
}

/// Omits the library's message, which can quote a key: from the file, or from a variable that was set to its content.
fn unloadable(error: &BuildError) -> PublishError {
    let cause = if error.is_loading() { "is missing or unreadable" } else { "is not a supported credentials file" };

    unavailable(format!(
        "cannot load Application Default Credentials: the file that GOOGLE_APPLICATION_CREDENTIALS names, or else \
         that of `gcloud auth application-default login`, {cause}; it must be JSON in UTF-8 without a byte \
         order mark"
    ))
}

fn unavailable(detail: impl Into<String>) -> PublishError {
    PublishError::new(ErrorKind::Unavailable, detail)
}
