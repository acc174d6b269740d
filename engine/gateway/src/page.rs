//! Serves the web page. Its files are in the program, and are the same for every caller, so they need no
//! token. The page gets all data from the HTTP API, with the token of its user.

use axum::Router;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS,
};
use axum::response::Redirect;
use axum::routing::get;

/// The path of the page. Its other files are below it.
pub(super) const PATH: &str = "/ui";

/// The page loads only its own files, makes no markup from strings, and cannot be framed by another site.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                      require-trusted-types-for 'script'";

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The path of each file below [`PATH`], its type and its text.
const FILES: &[(&str, &str, &str)] = &[
    ("", "text/html; charset=utf-8", include_str!("../page/index.html")),
    ("/style.css", "text/css; charset=utf-8", include_str!("../page/style.css")),
    ("/icon.svg", "image/svg+xml", include_str!("../page/icon.svg")),
    ("/acts.js", SCRIPT, include_str!("../page/acts.js")),
    ("/api.js", SCRIPT, include_str!("../page/api.js")),
    ("/app.js", SCRIPT, include_str!("../page/app.js")),
    ("/call.js", SCRIPT, include_str!("../page/call.js")),
    ("/call-acts.js", SCRIPT, include_str!("../page/call-acts.js")),
    ("/calls.js", SCRIPT, include_str!("../page/calls.js")),
    ("/dom.js", SCRIPT, include_str!("../page/dom.js")),
    ("/exact.js", SCRIPT, include_str!("../page/exact.js")),
    ("/folds.js", SCRIPT, include_str!("../page/folds.js")),
    ("/format.js", SCRIPT, include_str!("../page/format.js")),
    ("/functions.js", SCRIPT, include_str!("../page/functions.js")),
    ("/news.js", SCRIPT, include_str!("../page/news.js")),
    ("/overview.js", SCRIPT, include_str!("../page/overview.js")),
    ("/plots.js", SCRIPT, include_str!("../page/plots.js")),
    ("/queues.js", SCRIPT, include_str!("../page/queues.js")),
    ("/redraw.js", SCRIPT, include_str!("../page/redraw.js")),
    ("/search.js", SCRIPT, include_str!("../page/search.js")),
    ("/start.js", SCRIPT, include_str!("../page/start.js")),
    ("/states.js", SCRIPT, include_str!("../page/states.js")),
    ("/steps.js", SCRIPT, include_str!("../page/steps.js")),
    ("/tables.js", SCRIPT, include_str!("../page/tables.js")),
];

/// Leads from the page's path with slashes at its end to that without. The addresses in the page are
/// relative, and so is this one, because a proxy may serve the engine below a path.
pub(super) fn without_slashes(path: &str) -> Option<Redirect> {
    let slashes = path.strip_prefix(PATH)?;
    (!slashes.is_empty() && slashes.bytes().all(|byte| byte == b'/'))
        .then(|| Redirect::temporary(&format!("{}..{PATH}", "../".repeat(slashes.len() - 1))))
}

/// Adds a route for each file.
pub(super) fn add_to<S: Clone + Send + Sync + 'static>(router: Router<S>) -> Router<S> {
    FILES.iter().fold(router, |router, &(file, content_type, text)| {
        let headers = [
            (CONTENT_TYPE, content_type),
            (CONTENT_SECURITY_POLICY, POLICY),
            (X_CONTENT_TYPE_OPTIONS, "nosniff"),
            // After an upgrade, a browser must not mix the files of two releases.
            (CACHE_CONTROL, "no-cache"),
        ];
        router.route(&format!("{PATH}{file}"), get(async move || (headers, text)))
    })
}
