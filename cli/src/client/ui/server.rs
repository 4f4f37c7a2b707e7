//! The HTTP server: embedded files, pages, and the server-sent events that keep an open page current.

use super::access::{Access, Refusal};
use super::route::Route;
use super::shared::{Shared, now_ms};
use super::view::{self, Rendered};
use crate::client::model::Model;
use axum::Router;
use axum::extract::{Request, State};
use axum::response::sse::{Event, Sse};
use axum::response::{AppendHeaders, Html, IntoResponse, Response};
use axum::serve::ListenerExt as _;
use fairlead_proto::lock::MutexExt as _;
use http::header::{ALLOW, CONTENT_TYPE, SET_COOKIE};
use http::request::Parts;
use http::{HeaderValue, StatusCode};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

/// The embedded files, as (path, content type, content).
const ASSETS: [(&str, &str, &str); 3] = [
    ("/assets/ui.css", "text/css; charset=utf-8", include_str!("assets/ui.css")),
    ("/assets/ui.js", "text/javascript; charset=utf-8", include_str!("assets/ui.js")),
    ("/assets/icon.svg", "image/svg+xml", include_str!("assets/icon.svg")),
];
/// The headers of every response.
const HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         form-action 'self'; base-uri 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; \
         trusted-types fairlead",
    ),
    ("cache-control", "no-store"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
];
/// The prefix that turns the path of a page into that of its event stream.
const LIVE_PREFIX: &str = "/live";
/// Maximum number of open event streams.
const MAX_STREAMS: usize = 32;
/// How long a page waits for the model's first load before it says that it is loading.
const LOAD_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a page waits for the data that is fetched only while it is open.
const DETAILS_TIMEOUT: Duration = Duration::from_millis(100);
/// Maximum time between two events. The script treats a longer silence as a lost connection.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The delay between a change and its rendering, in which the other watches deliver their parts of the same write.
const SETTLE_DELAY: Duration = Duration::from_millis(40);

struct Site {
    access: Mutex<Access>,
    shared: Arc<Shared>,
    streams: Arc<Semaphore>,
}

/// Serves the pages.
///
/// # Errors
/// Fails if the listener fails.
pub async fn serve(listener: TcpListener, access: Access, shared: Arc<Shared>) -> std::io::Result<()> {
    let site = Site { access: Mutex::new(access), shared, streams: Arc::new(Semaphore::new(MAX_STREAMS)) };
    let listener = listener.tap_io(|stream| drop(stream.set_nodelay(true)));
    axum::serve(listener, Router::new().fallback(respond).with_state(Arc::new(site))).await
}

async fn respond(State(site): State<Arc<Site>>, request: Request) -> Response {
    let (request, _) = request.into_parts();
    let mut response = site.dispatch(&request).await.unwrap_or_else(refusal_response);
    for (name, value) in HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

impl Site {
    async fn dispatch(&self, Parts { method, uri, headers, .. }: &Parts) -> Result<Response, Refusal> {
        let access = || self.access.locked();
        access().check_source(method, uri, headers)?;
        // These hold no data, and the page that asks for the token needs them.
        if let Some((_, content_type, content)) = ASSETS.iter().find(|(path, ..)| *path == uri.path()) {
            return Ok(([(CONTENT_TYPE, *content_type)], *content).into_response());
        }
        let cookie = access().check_token(uri, headers)?;
        let live_path = uri.path().strip_prefix(LIVE_PREFIX).filter(|path| path.starts_with('/'));
        let response = match Route::parse(live_path.unwrap_or(uri.path()), uri.query().unwrap_or_default()) {
            None => error_response(StatusCode::NOT_FOUND, "Page not found", "There is no page at this address."),
            Some(route) if live_path.is_some() => self.stream_response(route),
            Some(route) => self.page_response(&route).await,
        };
        Ok((AppendHeaders(cookie.map(|cookie| (SET_COOKIE, cookie))), response).into_response())
    }

    async fn page_response(&self, route: &Route) -> Response {
        register(&self.shared, route);
        self.wait_until(LOAD_TIMEOUT, |model| model.is_loaded(route.named_namespace())).await;
        self.wait_until(DETAILS_TIMEOUT, |model| model.has_details(&route.page)).await;
        Html(view::document(&render(&self.shared, route))).into_response()
    }

    async fn wait_until(&self, limit: Duration, condition: impl Fn(&Model) -> bool) {
        let mut changes = self.shared.subscribe();
        let _ = timeout(limit, changes.wait_for(|()| condition(&self.shared.model()))).await;
    }

    fn stream_response(&self, route: Route) -> Response {
        let Ok(permit) = self.streams.clone().try_acquire_owned() else {
            let advice = format!("At most {MAX_STREAMS} pages can be live at once. Close some of them.");
            return error_response(StatusCode::TOO_MANY_REQUESTS, "Too many open pages", &advice);
        };
        let (shared, changes) = (self.shared.clone(), self.shared.subscribe());
        let page = LivePage { shared, changes, route, sent: None, render_time: Duration::ZERO, _permit: permit };
        Sse::new(futures::stream::unfold(page, LivePage::next_event)).into_response()
    }
}

/// The event stream of one open page.
struct LivePage {
    shared: Arc<Shared>,
    changes: watch::Receiver<()>,
    route: Route,
    sent: Option<Rendered>,
    render_time: Duration,
    _permit: OwnedSemaphorePermit,
}

impl LivePage {
    /// Returns the page as soon as it may have changed, or a heartbeat if it has not.
    async fn next_event(mut self) -> Option<(Result<Event, axum::Error>, Self)> {
        if self.sent.is_some() {
            let _ = timeout(HEARTBEAT_INTERVAL, self.changes.changed()).await;
            // Rendering shares its thread with the watches, so it must leave them most of the time.
            sleep((self.render_time * 3).clamp(SETTLE_DELAY, HEARTBEAT_INTERVAL)).await;
        }
        register(&self.shared, &self.route);
        self.changes.mark_unchanged();
        let started = Instant::now();
        let rendered = render(&self.shared, &self.route);
        self.render_time = started.elapsed();
        let event = if self.sent.as_ref() == Some(&rendered) {
            Ok(Event::default().event("heartbeat").data("{}"))
        } else {
            Event::default().event("page").json_data(&rendered)
        };
        self.sent = Some(rendered);
        Some((event, self))
    }
}

/// Asks for the data of a page.
fn register(shared: &Shared, route: &Route) {
    shared.mark_open(&route.page);
    if route.named_namespace().is_some_and(|namespace| shared.model().scope.request(namespace)) {
        shared.update(|_| {});
    }
}

fn render(shared: &Shared, route: &Route) -> Rendered {
    let mut model = shared.model();
    model.objects.refresh_summaries();
    view::render(&model, route, now_ms())
}

fn refusal_response(refusal: Refusal) -> Response {
    let open_url = "Open the URL that `fairlead ui` printed. Each run has a new token.";
    match refusal {
        Refusal::Host => error_response(StatusCode::FORBIDDEN, "Unknown host", open_url),
        Refusal::Origin => {
            error_response(StatusCode::FORBIDDEN, "Request refused", "Other web sites cannot request this page.")
        }
        Refusal::Method => {
            let response = error_response(StatusCode::METHOD_NOT_ALLOWED, "Request refused", "The page is read-only.");
            ([(ALLOW, "GET, HEAD")], response).into_response()
        }
        Refusal::Token => error_response(StatusCode::UNAUTHORIZED, "Token required", open_url),
    }
}

fn error_response(status: StatusCode, title: &str, advice: &str) -> Response {
    (status, Html(view::error_document(title, advice))).into_response()
}
