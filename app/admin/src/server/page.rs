//! Serves the files of the status page and the data page, and adds browser security headers to every response.

use axum::{Router, routing::get};
use http::{HeaderMap, HeaderValue, Response, header};
use meridian_history::protocol::Presentation;

/// Forbids inline code, resources from other origins, framing, and assigning strings to `innerHTML` and the like.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

/// The folder of the modules for the protocols' file formats. Each has the name of its protocol.
pub(super) const FORMATS_PATH: &str = "/page/formats/";

const JAVASCRIPT: &str = "text/javascript; charset=utf-8";

macro_rules! files {
    ($($page:literal)*) => {&[
        ("/", include_str!("../../page/index.html")),
        ("/data.html", include_str!("../../page/data.html")),
        $((concat!("/page/", $page), include_str!(concat!("../../page/", $page))),)*
    ]};
}

/// The paths and contents of the pages' files.
pub(super) const FILES: &[(&str, &str)] = files! {
    "base.js" "help.css" "icon.svg" "page.css" "page.js"
        "catalog.js" "changes.js" "data.css" "data.js" "difference.js" "editor.js" "import.js" "keys.js" "text.js" "transfer.js" "tree.js"
        "vendor/LICENSE" "vendor/diff.min.js" "vendor/fflate.js" "vendor/js-yaml.umd.min.js" "vendor/uPlot.iife.min.js" "vendor/uPlot.min.css"
        "vendor/codemirror/codemirror.css" "vendor/codemirror/codemirror.js" "vendor/codemirror/javascript.js"
        "vendor/codemirror/properties.js" "vendor/codemirror/toml.js" "vendor/codemirror/xml.js" "vendor/codemirror/yaml.js"
};

pub(super) fn router<S: Clone + Send + Sync + 'static>(
    protocols: &[(&'static str, Presentation)],
) -> Router<S> {
    let mut formats: Router<S> = Router::new();
    for (name, presentation) in protocols {
        if let Some(format) = presentation.file_format {
            let response = ([(header::CONTENT_TYPE, JAVASCRIPT)], format.module);
            formats = formats.route(&format!("{FORMATS_PATH}{name}.js"), get(response));
        }
    }
    FILES.iter().fold(formats, |router, &(path, text)| {
        let content_type = match path.rsplit('.').next() {
            Some("/" | "html") => "text/html; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("js") => JAVASCRIPT,
            Some("svg") => "image/svg+xml",
            _ => "text/plain; charset=utf-8",
        };
        router.route(path, get(([(header::CONTENT_TYPE, content_type)], text)))
    })
}

/// Exempts the status page's requests from the origin check. No page can forge `Sec-Fetch-Site`, and browsers
/// send it only over HTTPS and to loopback addresses. The host check still applies.
pub(super) fn accept_own_origin(headers: &mut HeaderMap) {
    if headers
        .get("sec-fetch-site")
        .is_some_and(|site| site == "same-origin")
    {
        headers.remove(header::ORIGIN);
    }
}

pub(super) fn add_security_headers<B>(mut response: Response<B>) -> Response<B> {
    for (name, value) in [
        ("content-security-policy", CONTENT_SECURITY_POLICY),
        ("cross-origin-opener-policy", "same-origin"),
        ("x-content-type-options", "nosniff"),
        ("referrer-policy", "same-origin"),
        ("cache-control", "no-store"),
    ] {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}
