//! The admin port of a node: its documents, its routes, its client and the status page.
#![allow(missing_docs)]

pub mod all;
pub mod client;
pub mod finding;
pub mod mirror;
pub mod moves;
pub mod overview;
pub mod printable;
pub mod server;
pub mod verification;

/// The paths and contents of the status page's files.
pub const FILES: &[(&str, &str)] = &[
    ("/", include_str!("../page/index.html")),
    ("/page/page.css", include_str!("../page/page.css")),
    ("/page/page.js", include_str!("../page/page.js")),
    ("/page/icon.svg", include_str!("../page/icon.svg")),
    (
        "/page/vendor/uPlot.iife.min.js",
        include_str!("../page/vendor/uPlot.iife.min.js"),
    ),
    (
        "/page/vendor/uPlot.min.css",
        include_str!("../page/vendor/uPlot.min.css"),
    ),
    (
        "/page/vendor/LICENSE",
        include_str!("../page/vendor/LICENSE"),
    ),
    ("/docs/runbook.md", include_str!("../../../docs/runbook.md")),
    (
        "/docs/availability.md",
        include_str!("../../../docs/availability.md"),
    ),
    (
        "/docs/failures.md",
        include_str!("../../../docs/failures.md"),
    ),
    ("/docs/moving.md", include_str!("../../../docs/moving.md")),
    (
        "/docs/operations.md",
        include_str!("../../../docs/operations.md"),
    ),
];
